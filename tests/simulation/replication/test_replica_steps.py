"""Code that runs again does not repeat its updates, and a transaction cannot make any."""

from __future__ import annotations

import asyncio
import collections
import socket
from contextlib import suppress
from typing import Any

import pytest
from replica_site import Site, simulated, until
from safeguards import fails_without

from coterie import (
    Actor,
    App,
    Counter,
    InvalidArgument,
    Outcome,
    Transaction,
    Unavailable,
    idempotency_key,
    idempotent,
    step,
)
from coterie.state.merged import receipts
from coterie.state.merged.once import Once
from coterie.state.merged.sync import Synchronizer


@pytest.mark.parametrize("layout", [{}, {"replicas": 2}, {"consistency": "causal"}], ids=str)
@simulated
async def test_retried_code_counts_once(site: Site, layout: dict[str, Any]) -> None:
    app, runs = App("shop"), collections.Counter[str]()
    counts = app.map("counts", Counter, **{"consistency": "eventual", **layout})
    events = app.topic("events", str, partitions=1)

    async def flaky(key: str) -> None:
        await asyncio.gather(*(counts.update(key, Counter.add) for _ in range(3)))
        await counts.update(key, lambda count: count.add(100), once=False)
        runs[key] += 1
        if runs[key] == 1:
            raise Unavailable("try again", outcome=Outcome.NOT_APPLIED)

    events.subscribe(group="count")(flaky)

    @app.workflow
    async def flow() -> None:
        await step(flaky, "step")

    @app.service
    class Shop:
        @idempotent
        async def count(self) -> None:
            await flaky("call")

    @app.actor
    class Till(Actor[int]):
        async def count(self) -> None:
            await flaky("message")

    async def use() -> None:
        await events.publish("event")
        await flow()
        for count in (app.client(Shop).count, app.client(Till).for_key("one").count) * 2:
            with suppress(Unavailable), idempotency_key("same"):
                await count()

    await site.start("ab", app)
    await site.on("a", use())
    await site.agree("ab", dict.fromkeys(["event", "step", "call", "message"], 203), counts)


class Interrupted:
    """A handler whose first attempt never gets to record that its update is done."""

    def __init__(self, site: Site, monkeypatch: pytest.MonkeyPatch, *, stored: bool = True) -> None:
        self.site, self.app, self.host = site, App("shop"), ""
        self.counts = self.app.map("counts", Counter, consistency="eventual")
        self.events = self.app.topic("events", str, partitions=1)
        write = Once._write

        async def hang(*given: Any, **named: Any) -> Any:
            entries = await write(*given, **named) if self.host or stored else None
            if not self.host:
                self.host = socket.gethostname()
                await asyncio.Event().wait()
            return entries

        @self.events.subscribe(group="count")
        async def count(key: str) -> None:
            await self.counts.update(key, Counter.add)

        monkeypatch.setattr(Once, "_write", hang)

    async def begin(self, hosts: str) -> None:
        await self.site.start(hosts, self.app)
        await self.site.on("a", self.events.publish("k"))
        await until(lambda: self.host)
        await asyncio.sleep(1)

    async def ends_with_one(self, host: str, *, warnings: int = 0) -> None:
        await asyncio.sleep(12)
        await self.site.agree(host, {"k": 1}, self.counts)
        assert self.site.block(host).counters.possible_duplicates == warnings


@pytest.mark.parametrize(("stored", "checkpoint"), [(False, False), (True, False), (True, True)])
@simulated
async def test_a_node_finds_its_interrupted_update_after_a_power_cut(
    site: Site, monkeypatch: pytest.MonkeyPatch, stored: bool, checkpoint: bool
) -> None:
    run = Interrupted(site, monkeypatch, stored=stored)
    await run.begin("a")
    if checkpoint:
        await site.on("a", site.storage("a").checkpoint())
    site.world.crash("a")
    await site.start("a", run.app)
    await run.ends_with_one("a")


@pytest.mark.parametrize("stored", [True, False])
@simulated
async def test_the_next_owner_finds_the_update_or_warns(
    site: Site, monkeypatch: pytest.MonkeyPatch, stored: bool
) -> None:
    run = Interrupted(site, monkeypatch, stored=stored)
    await run.begin("ab")
    site.world.crash(run.host)
    await run.ends_with_one("ab".strip(run.host), warnings=not stored)


@simulated
async def test_the_next_owner_waits_for_a_node_that_restarts(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Interrupted(site, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(Synchronizer, "_owed", lambda *_: ())  # Only one disk has the update.
        await run.begin("ab")
        site.world.crash(run.host)
    await asyncio.sleep(10)
    await site.start(run.host, run.app)
    await run.ends_with_one("ab".strip(run.host))


@simulated
async def test_the_older_receipts_of_an_unused_replica_push_out_no_newer_ones(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receipts, "MAX_RECEIPTS", 3)
    earlier = App("shop")
    counts = earlier.map("counts", Counter, consistency="eventual")

    @earlier.task
    async def count() -> None:
        for _ in range(3):
            await counts.update("old", Counter.add)

    await site.start("b", earlier)
    await site.on("b", count())
    await site.stop("b")
    site.restore("a", site.files("b"))
    run = Interrupted(site, monkeypatch)
    await run.begin("a")
    await asyncio.sleep(10)  # Until it has merged the replica of b.
    await site.agree("a", {"old": 3, "k": 1}, run.counts)
    await site.on("a", site.storage("a").checkpoint())
    site.world.crash("a")
    await site.start("a", run.app)
    await asyncio.sleep(30)
    await site.agree("a", {"old": 3, "k": 1}, run.counts)


def test_a_replica_keeps_the_receipts_that_it_shares_with_an_unused_one_once() -> None:
    kept = receipts.Receipts()
    kept += b"2", b"3"
    kept.merge([b"1", b"2"])
    assert list(kept) == [b"1", b"2", b"3"]


def test_a_replica_knows_which_receipts_it_may_have_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receipts, "MAX_RECEIPTS", 2)
    kept = receipts.Receipts()
    kept.append(b"2")
    assert not kept.may_have_dropped(b"1")
    kept += b"3", b"4"
    assert [kept.may_have_dropped(each) for each in (b"2", b"5")] == [True, False]


@simulated
async def test_a_transaction_cannot_update(site: Site) -> None:
    app, refused = App("shop"), list[str]()
    counts = app.map("counts", Counter, consistency="eventual")
    events = app.topic("events", str, partitions=1)

    @events.subscribe(group="count")
    async def handle(key: str, txn: Transaction) -> None:
        await counts.get(key)
        try:
            await asyncio.gather(counts.update(key, Counter.add))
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


@pytest.mark.parametrize("safeguard", ["receipts of updates", "receipts in checkpoints"])
def test_a_repeated_update_is_caught(safeguard: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with fails_without(safeguard):
        test_a_node_finds_its_interrupted_update_after_a_power_cut(
            monkeypatch=monkeypatch, stored=True, checkpoint=True
        )
