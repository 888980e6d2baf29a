"""Code that runs again does not repeat its updates, and a transaction cannot make any."""

import asyncio
import collections
import contextvars
import random
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from replica_site import Site, simulated, until
from replicated_kit import copied_map
from virtual import Fault, FaultyCluster, virtual

from coterie import App, CoterieError, Transaction, step
from coterie._core.node import Node
from coterie._core.ports.context import current
from coterie.actors import Actor, actor
from coterie.errors import InvalidArgument, Outcome, Unavailable
from coterie.events import Topic
from coterie.replicated import AddWinsSet, EventualMap, MergedMap, PNCounter
from coterie.replicated.merged.access.outbox import ReplicaOutbox
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("layout", [{}, {"consistency": "causal"}], ids=str)
@simulated
async def test_retried_code_counts_once(site: Site, layout: dict[str, Any]) -> None:
    app, runs = App("shop"), collections.Counter[str]()
    counts = copied_map(app, "counts", PNCounter, **layout)
    events = Topic(app, "events", str, partitions=1)

    async def flaky(key: str) -> None:
        await asyncio.gather(*(counts.update(key, PNCounter.add) for _ in range(3)))
        await counts.update(key, lambda count: count.add(100), once=False)
        runs[key] += 1
        if runs[key] == 1:
            raise Unavailable("try again", outcome=Outcome.NOT_APPLIED)

    events.subscribe(group="count")(flaky)

    @app.workflow
    async def flow() -> None:
        await step(flaky, "step", key="only")

    @service(app)
    class Shop:
        @idempotent
        async def count(self) -> None:
            await flaky("call")

    @actor(app)
    class Till(Actor[int]):
        async def count(self) -> None:
            await flaky("message")

    async def use() -> None:
        await events.publish("event")
        await flow()
        for count in (client(app, Shop).count, client(app, Till).for_key("one").count) * 2:
            with suppress(Unavailable), idempotency_key("same"):
                await count()

    await site.start("ab", app)
    await site.on("a", use())
    await site.agree("ab", dict.fromkeys(["event", "step", "call", "message"], 203), counts)


class Interrupted:
    """A handler whose first attempt ends just before the commit of its update, or just after it."""

    def __init__(self, site: Site, monkeypatch: pytest.MonkeyPatch, *, stored: bool = True) -> None:
        self.site, self.app, self.host = site, App("shop"), ""
        self.counts = EventualMap(self.app, "counts", PNCounter)
        self.events = Topic(self.app, "events", str, partitions=1)
        commit = ReplicaOutbox._commit

        async def hang(*given: Any, **named: Any) -> Any:
            answer = await commit(*given, **named) if self.host or stored else None
            if not self.host:
                self.host = socket.gethostname()
                await asyncio.Event().wait()
            return answer

        @self.events.subscribe(group="count")
        async def count(key: str) -> None:
            await self.counts.update(key, PNCounter.add)

        monkeypatch.setattr(ReplicaOutbox, "_commit", hang)

    async def begin(self, hosts: str) -> None:
        await self.site.start(hosts, self.app)
        await self.site.on("a", self.events.publish("k"))
        await until(lambda: self.host)
        await asyncio.sleep(1)

    async def ends_with_one(self, host: str) -> None:
        await asyncio.sleep(12)
        await self.site.agree(host, {"k": 1}, self.counts)


@pytest.mark.parametrize(("stored", "checkpoint"), [(False, False), (True, False), (True, True)])
@simulated
async def test_a_node_finds_its_interrupted_update_after_a_power_cut(
    site: Site, monkeypatch: pytest.MonkeyPatch, stored: bool, checkpoint: bool
) -> None:
    run = Interrupted(site, monkeypatch, stored=stored)
    await run.begin("a")
    if checkpoint:
        await site.on("a", site.storage("a").save(always=True))
    site.world.crash("a")
    await site.start("a", run.app)
    await run.ends_with_one("a")


@pytest.mark.parametrize("stored", [True, False])
@simulated
async def test_the_next_owner_counts_the_update_once(
    site: Site, monkeypatch: pytest.MonkeyPatch, stored: bool
) -> None:
    run = Interrupted(site, monkeypatch, stored=stored)
    await run.begin("ab")
    site.world.crash(run.host)
    await run.ends_with_one("ab".strip(run.host))


@pytest.mark.parametrize("away_s", [0, 10, 600])
@pytest.mark.parametrize("fault", ["crash", "partition"])
@simulated
async def test_a_call_counts_once_however_long_its_node_is_away(site: Site, fault: str, away_s: int) -> None:
    app, hosts = App("shop"), list[str]()
    counts = EventualMap(app, "counts", PNCounter)

    @service(app)
    class Shop:
        @idempotent
        async def count(self) -> None:
            await counts.update("k", PNCounter.add)
            hosts.append(socket.gethostname())
            if len(hosts) == 1:
                site.world.partition(hosts[:1])
                await asyncio.sleep(1)
            await counts.update("k", lambda count: count.add(10))

    async def call() -> None:
        while True:
            with suppress(CoterieError), idempotency_key("same"):
                return await client(app, Shop).count()
            await asyncio.sleep(1)

    await site.start("ab", app)
    await site.connect("x", app)
    calling = site.on("x", call())
    await until(lambda: hosts)
    if fault == "crash":
        site.world.crash(hosts[0])
    await asyncio.sleep(away_s)
    site.world.heal()
    if fault == "crash":
        await site.start(hosts[0], app)
    await until(calling.done)
    await calling
    await site.agree("ab", {"k": 11}, counts)


def counting() -> tuple[App, MergedMap[PNCounter], Callable[[int], Awaitable[None]]]:
    """Return a program, its map, and a workflow with one step that adds 1 so many times."""
    app = App("shop")
    counts = EventualMap(app, "counts", PNCounter)

    async def add(times: int) -> None:
        for _ in range(times):
            await counts.update("k", PNCounter.add)

    @app.workflow
    async def count(times: int) -> None:
        await step(add, times, key="only")

    return app, counts, count


@virtual
async def test_an_update_in_a_step_takes_one_commit_and_one_append() -> None:
    app, _, count = counting()

    async def writes(times: int) -> collections.Counter[str]:
        cluster.writes.clear()
        await count(times)
        await asyncio.sleep(1)
        # Nobody waits for the commits in which the compactor empties the outbox.
        awaited = (each for each in cluster.writes if "/outbox/-" not in each)
        return collections.Counter("append" if each.startswith("append") else "commit" for each in awaited)

    async with FaultyCluster(app) as cluster:
        await writes(1)
        assert await writes(6) - await writes(1) == {"commit": 5, "append": 5}


@virtual
async def test_late_appends_of_the_compactor_count_nothing_twice() -> None:
    (app, counts, count), draw = counting(), random.Random(0)

    def fault(write: str) -> Fault | None:
        is_of_the_compactor = write.startswith("append shop._copies") or "/outbox/-" in write
        return ("late", draw.uniform(0, 2)) if is_of_the_compactor and draw.random() < 0.4 else None

    async with FaultyCluster(app, nodes=2) as cluster:
        cluster.fault = fault
        await asyncio.gather(*(count(5) for _ in range(8)))
        await asyncio.sleep(5)
        assert await counts.get("k", fresh=True) == 40


@virtual
async def test_a_step_removes_what_only_its_own_node_has_seen() -> None:
    app = App("shop")
    tags = EventualMap(app, "tags", AddWinsSet[str])

    @service(app)
    class Tags:
        @idempotent
        async def remove(self) -> str:
            (node,) = (each for each in cluster.nodes if each.name == current().node)
            cluster.network.cut(node.name, "log")
            asyncio.get_running_loop().call_later(0.5, cluster.network.heal, node.name, "log")
            await asyncio.create_task(add_plainly(node), context=outside.copy())
            await tags.update("k", lambda each: each.remove("new"))
            return node.name

    async def add_plainly(node: Node) -> None:
        with cluster.on(node):
            await tags.update("k", lambda each: each.add("new"))

    async with Cluster(app, nodes=2) as cluster:
        outside = contextvars.copy_context()
        for node in cluster.nodes:  # One of them is not the compactor.
            with cluster.on(node), idempotency_key(node.name):
                assert await client(app, Tags).remove() == node.name
            await asyncio.sleep(3)
            assert not await tags.get("k", fresh=True)


@simulated
async def test_a_transaction_cannot_update(site: Site) -> None:
    app, refused = App("shop"), list[str]()
    counts = EventualMap(app, "counts", PNCounter)
    events = Topic(app, "events", str, partitions=1)

    @events.subscribe(group="count")
    async def handle(key: str, txn: Transaction) -> None:
        await counts.get(key)
        try:
            await asyncio.gather(counts.update(key, PNCounter.add))
        except InvalidArgument:
            refused.append(key)

    @app.transactional
    async def count(txn: Transaction) -> None:
        await counts.put("direct", 1)

    async def use() -> None:
        with pytest.raises(InvalidArgument, match="cannot be part of a transaction"):
            await count()
        await counts.put("afterwards", 1)
        await events.publish("event")

    await site.start("a", app)
    await site.on("a", use())
    await site.agree("a", {"afterwards": 1}, counts)
    assert refused == ["event"]
