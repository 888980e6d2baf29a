"""Views, windows and a join under faults, while their version changes.

Each partition has one sender, whose events are at most `LATE_S` out of order. So no event is late, and what
the views must compute follows from the events alone.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from typing import Any, NamedTuple
from zlib import crc32

from coterie import App, CoterieError, StrongMap, Transaction
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.ports.store import ChangeBatch
from coterie.events import Join, Sliding, Topic, Tumbling, View
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn

NODES = ("a", "b")
EVENTS = 20
LATE_S, WINDOW_S, NEVER_S = 3, 6, 1e6
END = 1000
"""The time of each sender's last event, which closes the windows of all others."""


class Sale(NamedTuple):
    route: str
    id: str
    customer: str
    second: int

    def time(self) -> datetime:
        return datetime.fromtimestamp(self.second, UTC)


class Program:
    """One version of the program. Each callback counts its calls in `calls`."""

    def __init__(self, version: int) -> None:
        self.app = app = App("views")
        self.sales = Topic(app, "sales", Sale, key=lambda sale: sale.route, partitions=2)
        self.refunds = Topic(app, "refunds", Sale, key=lambda sale: sale.route, partitions=1)
        self.calls, self.totals, self.tumbling, self.sliding = (
            app.map(name, int) for name in ("calls", "totals", "tumbling", "sliding")
        )
        self.window = Tumbling(WINDOW_S, late_s=LATE_S, idle_s=NEVER_S)
        sliding = Sliding(WINDOW_S, late_s=LATE_S, idle_s=NEVER_S)

        def customer(sale: Sale) -> str:
            return sale.customer

        # The thousands of a value are the version that has computed it.
        view: Any = partial(
            View,
            app,
            self.sales,
            key=customer,
            fold=lambda n, _: n + 1,
            initial=1000 * version,
            version=version,
        )
        view(into=self.totals, then=lambda txn, key, n: self.note(txn, f"total {key} {n % 1000}"))
        view(
            into=self.tumbling,
            window=self.window,
            at=Sale.time,
            then=lambda txn, key, n: self.note(txn, f"closed {key} {n % 1000}"),
        )
        view(into=self.sliding, window=sliding, at=Sale.time, key=lambda sale: f"{sale.customer}-{version}")
        Join(
            app,
            "returns",
            self.sales,
            self.refunds,
            window=sliding,
            left_key=customer,
            right_key=customer,
            left_at=Sale.time,
            right_at=Sale.time,
            then=lambda txn, sale, refund: self.note(txn, f"pair {sale.id} {refund.id}"),
            unmatched=lambda txn, sale: self.note(txn, f"alone {sale.id}"),
            version=version,
        )

    async def note(self, txn: Transaction, call: str) -> None:
        txn.put(self.calls, call, await txn.get(self.calls, call, 0) + 1)

    async def send(self, name: str, partition: int, duration_s: float) -> list[Sale]:
        topic = self.app.declared(Topic)[name]
        route = next(key for key in map(str, count()) if crc32(key.encode()) % topic.partitions == partition)
        events = [(random.choice("xyz"), 2 * n + random.randint(0, LATE_S)) for n in range(EVENTS)]
        sales = [
            Sale(route, f"{name}{partition}.{n}", *each) for n, each in enumerate([*events, ("end", END)])
        ]
        for sale in sales:
            await answer(partial(topic.publish, sale, id=sale.id))
            await asyncio.sleep(random.choice((0, 2)) * duration_s / EVENTS)
        return sales

    async def read_totals(self) -> None:
        """Check, until cancelled, that readers never see a total that is being rebuilt."""
        seen = 0
        while True:
            total = await answer(lambda: self.totals.get("x", 0)) % 1000
            assert total >= seen, f"a total fell from {seen} to {total}"
            seen = total
            await asyncio.sleep(0.5)

    def expected(self, sales: list[Sale], refunds: list[Sale], version: int) -> dict[str, int]:
        """Return what all maps must hold in the end, computed by brute force."""
        totals = Counter(sale.customer for sale in sales)
        windows = Counter(self.window.key(sale.customer, sale.time()) for sale in sales)
        calls = [f"total {key} {n + 1}" for key, total in totals.items() for n in range(total)]
        calls += [f"closed {key} {n}" for key, n in windows.items() if not key.startswith("end")]
        for sale in sales:
            near = [
                r for r in refunds if r.customer == sale.customer and abs(r.second - sale.second) < WINDOW_S
            ]
            calls += [f"pair {sale.id} {refund.id}" for refund in near] or [f"alone {sale.id}"]
        views = {"totals": totals, "tumbling": windows, "sliding": Counter({f"end-{version}": 2})}
        results = {f"{name}: {key}": 1000 * version + n for name in views for key, n in views[name].items()}
        return results | {f"calls: {call}": 1 for call in calls}

    async def found(self) -> dict[str, int]:
        maps = self.app.declared(StrongMap).items()
        return {f"{name}: {item.key}": item.value for name, each in maps async for item in each.scan()}


async def answer[T](ask: Callable[[], Awaitable[T]]) -> T:
    while True:
        with suppress(CoterieError):
            return await ask()
        await asyncio.sleep(0.5)


async def _client(engine: StandIn, versions: tuple[int, ...], duration_s: float) -> None:
    program = Program(versions[-1])
    async with connected(engine, program.app):
        reading = asyncio.create_task(program.read_totals())
        senders = (("sales", 0), ("sales", 1), ("refunds", 0))
        first, second, refunds = await asyncio.gather(*(program.send(*each, duration_s) for each in senders))
        expected = program.expected(first + second, refunds, versions[-1])
        for _ in range(20):
            await asyncio.sleep(5)
            found = await answer(program.found)
            wrong = sorted(each for each in found.items() - expected.items() if each[0].startswith("calls"))
            assert not wrong, f"these calls must not happen: {wrong}"
            if found == expected:
                break
        assert found == expected, f"these differ: {sorted(found.items() ^ expected.items())}"
        if not reading.cancel():
            reading.result()


def deploying(versions: tuple[int, ...]) -> Callable[[World], Any]:
    """Return the scenario in which the nodes get these versions, one node after the other."""

    async def play(world: World) -> None:
        engine, duration_s = StandIn(world), 16.0 * len(versions)
        running = dict.fromkeys(NODES, versions[0])

        async def node(name: str) -> None:
            await run_node(engine, Program(running[name]).app)

        await engine.start()
        for name in NODES:
            await world.start(name, node, name)
        await world.start("client", _client, engine, versions, duration_s)
        async with world.storm(duration_s, hosts=[*NODES, engine.name]):
            await asyncio.sleep(14)
            for version in versions[1:]:
                overlap_s = random.choice((0, 12))  # Without one, the rebuild starts with no live version.
                for name, pause_s in zip(NODES, (overlap_s, 16 - overlap_s), strict=True):
                    running[name] = version
                    world.kill(name)
                    world.revive(name)
                    await asyncio.sleep(pause_s)
        for name in NODES:
            world.revive(name)
        await world.wait("client")
        world.check_processes()

    return play


async def racing(world: World) -> None:
    """A distant node takes a view over while events pour in."""

    def program(version: int) -> App:
        app = App("views")
        calls = app.map("calls", list[int])

        async def note(txn: Transaction, key: str, total: int) -> None:
            txn.put(calls, key, [*await txn.get(calls, key, []), total])

        topic, totals = Topic(app, "sales", str, key=str, partitions=1), app.map("totals", int)
        View(app, topic, into=totals, fold=lambda n, _: n + 1, initial=0, then=note, version=version)
        return app

    engine = StandIn(world)
    await engine.start()
    await world.start("old", run_node, engine, program(1))
    async with connected(engine, program(2)) as app:
        for number in range(100):
            if number == 20:
                await world.start("new", run_node, engine, program(2))
                world.link("new", engine.name, latency_s=(0.02, 0.06))
            await app.declared(Topic)["sales"].publish_many("x" * (100 if number == 0 else 1))
            await asyncio.sleep(0.2)
        assert (await app.declared(View)["totals"].status()).ready, (
            "the takeover waits for the events to stop"
        )
        await asyncio.sleep(15)
        assert await app.declared(StrongMap)["calls"].get("x") == list(range(1, 200))


async def dying(world: World) -> int:
    """Go through three versions. The node dies at the commit that the seed names; return their count."""
    engine, version, commits = StandIn(world), 1, 0

    class Killer(MemoryWatch):
        def offer(self, batch: ChangeBatch) -> None:
            nonlocal commits
            commits += 1
            if commits == world.tape.seed:
                world.later(0, partial(world.restart, "node"))

    def program() -> App:
        app = App("views")
        calls, totals = app.map("calls", list[int]), app.map("totals", int)

        async def note(txn: Transaction, key: str, total: int) -> None:
            txn.put(calls, "all", [*await txn.get(calls, "all", []), total])

        topic, window = Topic(app, "sales", int, key=str, partitions=1), Tumbling(1, late_s=0, idle_s=NEVER_S)
        at = partial(datetime.fromtimestamp, tz=UTC)
        View(
            app,
            topic,
            into=totals,
            fold=lambda n, _: n + 1,
            initial=10 * version,
            window=window,
            at=at,
            then=note,
            version=version,
        )
        return app

    async def node() -> None:
        await run_node(engine, program())

    engine.memory.store.follow(Killer(engine.memory.store, "views/map/"))
    await engine.start()
    await world.start("node", node)
    async with connected(engine, program()) as app:
        for version in (1, 2, 3):
            world.restart("node")
            await app.declared(Topic)["sales"].publish_many(
                [version] * version
            )  # This closes the previous window.
            await asyncio.sleep(20)
        assert await app.declared(StrongMap)["calls"].get("all") == [21, 32]
        assert [item.value async for item in app.declared(StrongMap)["totals"].scan()] == [31, 32, 33]
        assert {
            int(item.key.partition("/")[0])
            async for item in app.declared(View)["totals"]._tables.cells.scan()
        } == {2, 3}
    return commits
