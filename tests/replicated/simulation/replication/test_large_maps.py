"""Large maps: on the Store, and on rows that lag, under faults."""

import asyncio
import itertools
import os
import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from replica_site import Site, simulated
from virtual import FaultyCluster, virtual

from coterie import App, CoterieError, Transaction, deadline
from coterie._core.node import NodeConfig, connect
from coterie.errors import InvalidArgument, InvalidConfiguration, TooLarge, Unsupported
from coterie.replicated import (
    AddWinsSet,
    EventualMap,
    LargeMap,
    LargeMapSettings,
    PNCounter,
    Record,
    Register,
    RemoveWinsSet,
)
from coterie.replicated.large import on_rows
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Cluster
from coterie.testing.simulation.standin.client import StandInRows

pytestmark = pytest.mark.ci


class Post(Record):
    likes: PNCounter
    tags: AddWinsSet[str]
    banned: RemoveWinsSet[str]
    title: Register[str]


class Tally(PNCounter):
    """A counter by another name."""


app = App("shop")
posts = LargeMap(app, "posts", Post)
counts = LargeMap(app, "counts", PNCounter)
tallies = LargeMap(app, "tallies", Tally)
sets = LargeMap(app, "sets", AddWinsSet[str])


@app.task
async def count_later(amount: int) -> None:
    await counts.update("n", lambda counter: counter.add(amount))
    await asyncio.sleep(0.2)


@service(app)
class Likes:
    @idempotent
    async def like(self) -> int:
        with suppress(ZeroDivisionError):
            await counts.update("n", lambda counter: counter.add(1 // 0))
        return (await counts.update("n", PNCounter.add)).value


# On the Store.


@virtual
async def test_on_the_store_nodes_share_a_value_and_a_deletion_leaves_nothing() -> None:
    async with FaultyCluster(app, nodes=2) as cluster:

        async def edit(number: int) -> None:
            with cluster.on(cluster.nodes[number % 2]):
                await posts.update("p", lambda post: (post.likes.add(), post.banned.remove(str(number))))

        await asyncio.gather(*map(edit, range(20)))
        await posts.update("p", lambda post: post.title.set("Hi"))
        post = await posts.get("p")
        assert (post.likes.value, post.title.value) == (20, "Hi")
        await posts.delete("p")
        assert not await posts.get("p")
        assert not (await cluster.store.scan("shop/large/")).entries


@pytest.mark.parametrize("fault", [("killed", 0), ("killed", 1e6), ("killed", 2), ("frozen", 5)])
@pytest.mark.parametrize("commit", range(3))
@virtual
async def test_on_the_store_a_call_counts_once_whatever_happens_to_a_commit(commit: int, fault: Any) -> None:
    async with FaultyCluster(app, nodes=2) as cluster:
        await counts.put("n", 10)
        cluster.writes.clear()
        cluster.fault = lambda _: fault if len(cluster.writes) == commit else None
        first = asyncio.ensure_future(like())
        await asyncio.sleep(10)
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        with cluster.on(cluster.nodes[-1]):
            assert await like() == (await counts.get("n")).value == 11


async def like() -> int:
    with idempotency_key("ann"):
        return await client(app, Likes).like()


@virtual
async def test_operations_that_large_maps_do_not_support_are_refused() -> None:
    @(other := App("other")).transactional
    async def in_a_transaction(_txn: Transaction) -> None:
        await large.update("n", PNCounter.add)

    large = LargeMap(other, "large", PNCounter)
    async with FaultyCluster(other):
        with pytest.raises(InvalidArgument, match="cannot be part of a transaction"):
            await in_a_transaction()
    async with FaultyCluster(app):
        for method in (sets.scan, sets.watch):
            with pytest.raises(Unsupported, match="use an EventualMap or a strong map"):
                method()
        with pytest.raises(TooLarge, match="an element"):
            await sets.put("s", ["x" * 70_000])
        with pytest.raises(TooLarge, match="several keys"):
            await sets.put("s", [f"{number:050000}" for number in range(21)])
        assert not await sets.get("s")


@pytest.mark.nightly  # It needs the driver of Cassandra.
async def test_a_map_does_not_move_silently(tmp_path: Path) -> None:
    url, copied = f"sqlite:///{tmp_path}/shop.db", App("shop")
    EventualMap(copied, "counts", PNCounter)
    async with connect(app, engine=url):
        await counts.put("n", 1)
    async with connect(
        app, config=NodeConfig(engine=url, extensions=(LargeMapSettings(rows="cassandra://127.0.0.1:1"),))
    ):
        with pytest.raises(
            InvalidConfiguration, match="Cassandra, but its stored data is large, in the Store"
        ):
            await counts.get("n")
    with pytest.raises(InvalidConfiguration, match="eventual, but its stored data is large"):
        async with Cluster(copied, engine=url):
            pass
    with pytest.raises(Unsupported, match="leave out --rows"):
        async with connect(app, config=NodeConfig(engine=url, extensions=(LargeMapSettings(rows=url),))):
            pass


# On rows.


@simulated
async def test_a_plain_read_may_lag_but_a_durable_write_sticks(site: Site) -> None:
    await site.start("ab", app)
    lagged = 0
    for key in map(str, range(30)):
        await site.on("a", sets.put(key, ["x"], durable=True))
        lagged += not await site.on("b", sets.get(key))
        await site.on("b", sets.delete(key, durable=True))
        assert not await site.on("a", sets.get(key, fresh=True))
    assert lagged


@simulated
async def test_a_subclass_of_the_counter_loses_no_addition(site: Site) -> None:
    await site.start("a", app)
    for _ in range(40):
        await site.on("a", tallies.update("n", Tally.add))
    await asyncio.sleep(10)
    assert (await site.on("a", tallies.get("n", fresh=True))).value == 40


@simulated
async def counted_under_faults(site: Site, seed: int) -> None:
    """The n-th addition adds 3**n, so the digits of the sum say how often each counts."""
    chance, world, digits = random.Random(seed), site.world, itertools.count()
    certain, tried = set[int](), set[int]()
    await site.start("abc", app)
    await site.connect("d", app)

    async def add(host: str) -> None:
        tried.add(digit := next(digits))
        with suppress(CoterieError):
            if chance.random() < 0.5:
                await site.on(host, counts.update("n", lambda counter: counter.add(3**digit)))
            else:
                await site.on(host, count_later.start(3**digit))
            certain.add(digit)

    adding = []
    for _ in range(12):
        adding += [asyncio.ensure_future(add(chance.choice("abd"))) for _ in range(3)]
        await asyncio.sleep(chance.uniform(0, 0.01))
        match chance.choice(("none", "none", "leader", "cut", "kill", "pause")):
            case "leader":
                site.engine.lose_leader(chance.uniform(0.1, 3))
            case "cut":
                cuts = world.partition(["engine"], [chance.choice("abd")])
                await asyncio.sleep(chance.uniform(0.1, 4))
                world.heal(cuts)
            case "kill":
                await site.start("c", app)
            case "pause":
                world.pause("c", 6)
        await asyncio.sleep(chance.uniform(0, 3))
    await asyncio.wait(adding, timeout=60)
    await asyncio.sleep(60)
    total = (await site.on("d", counts.get("n", fresh=True))).value
    times = {digit: total // 3**digit % 3 for digit in tried}
    assert [digit for digit in tried if times[digit] > 1 or times[digit] < (digit in certain)] == []
    assert len(certain) > 10


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(int(os.environ.get("COTERIE_UNIVERSES", "4"))))
def test_on_rows_no_addition_is_lost_or_doubled(seed: int) -> None:
    counted_under_faults(seed=seed)


def lose_the_next_write(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Let the next write of rows hang on its way. The event is set once it does."""
    write, hangs = StandInRows.write, asyncio.Event()

    async def once(*_: object, **__: object) -> None:
        monkeypatch.setattr(StandInRows, "write", write)
        hangs.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(StandInRows, "write", once)
    return hangs


@simulated
async def sent_late(site: Site, monkeypatch: pytest.MonkeyPatch, *, is_reset: bool) -> None:
    """A call has recorded its addition, and sends it only after the tombstones have gone."""
    monkeypatch.setattr(on_rows, "TOMBSTONES_S", 5)
    await site.start("a", app)
    await site.connect("b", app)
    await site.on("a", counts.update("n", lambda counter: counter.add(100)))
    hangs = lose_the_next_write(monkeypatch)

    async def give_up() -> None:
        with suppress(CoterieError), deadline(1):
            await like()

    await site.on("b", give_up())
    assert hangs.is_set()
    if is_reset:
        await site.on("b", counts.delete("n"))
    await asyncio.sleep(10)
    await site.on("b" if is_reset else "a", counts.update("n", lambda counter: counter.add(10)))
    await site.on("b", like())
    assert (await site.on("b", counts.get("n", fresh=True))).value == (11 if is_reset else 111)


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_step_that_is_sent_late_counts_once(monkeypatch: pytest.MonkeyPatch, *, is_reset: bool) -> None:
    sent_late(monkeypatch=monkeypatch, is_reset=is_reset)
