"""Clients use a split while its partitions move between four engines, each on a host of its own.

The oracle knows only what clients were told. Each customer's orders are numbered 1, 2, 3... by a transaction.
Every other order also writes a receipt to the main database and publishes an event.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any

from msgspec.structs import replace
from mutation import mutate

from coterie import App, CoterieError, Item, Outcome, Transaction, Unavailable
from coterie.engines.memory.watches import MemoryWatch
from coterie.errors import CorruptData
from coterie.gateway.admin.splits import drain_database, find_split, rebalance_split
from coterie.kernel import Runtime
from coterie.node import Node, NodeConfig, connect
from coterie.ports.store import Batch
from coterie.state.strong.splits import mover, reading, records
from coterie.state.strong.splits.block import SplitBlock
from coterie.state.strong.splits.mover import Mover
from coterie.state.strong.splits.partitions import Partitions
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import open_ports
from coterie.testing.simulation.program.scenario import Trial
from coterie.testing.simulation.program.scenario import scenario as program_scenario
from coterie.testing.simulation.standin import StandIn

CUSTOMERS = ("ada", "bob", "cy", "dee", "eve", "flo")
URLS = ("memory://a", "memory://b", "memory://c")

app = App("shop")
customers = app.split("customers", until="/")
counts, orders, newest, shipped = (
    app.map(name, int, split=customers) for name in ("counts", "orders", "newest", "shipped")
)
receipts = app.map("receipts", int)
placed = app.topic("placed", str, partitions=1)


@app.transactional
async def place(txn: Transaction, customer: str, order: str) -> int:
    number = await txn.get(counts, customer, 0) + 1
    txn.put(counts, customer, number)
    txn.put(orders, order, number)
    txn.put(newest, f"{customer}/{number}", number)
    txn.delete(newest, f"{customer}/{number - 1}")
    if order.endswith("!"):
        txn.put(receipts, order, number)
        txn.publish(placed, customer)
    return number


@placed.subscribe(group="shipping")
async def ship(customer: str, txn: Transaction) -> None:
    txn.put(shipped, customer, await txn.get(shipped, customer, 0) + 1)


class Shop:
    def __init__(self, world: World, pause_s: float) -> None:
        records.PARTITIONS, mover.GROUP = 6, 1  # Each universe has a process of its own.
        self.world, self.pause_s = world, pause_s
        self.engines = {name: StandIn(world, name) for name in ("main", "a", "b", "c")}
        self.outcomes: dict[str, int | Outcome] = {}
        self.count, self.version = Counter[str](), Counter[str]()
        """The highest that anybody has been told, by customer."""
        self.watched: dict[str, dict[str, int]] = {}
        self.stopping = False

    @asynccontextmanager
    async def opened(self, *, node: bool = False) -> AsyncIterator[Runtime]:
        name = socket.gethostname()
        store = f"customers={','.join(random.sample(URLS, 3))}"
        config = NodeConfig(
            name=name, listen=f"{name}:7400", http="off", store=store, cluster_key="k" * 16, tracing="off"
        )
        while True:
            async with open_ports(self.engines["main"]) as ports, AsyncExitStack() as stack:
                given = replace(ports, shards={url: self.engines[url[-1]].open().store for url in URLS})
                try:
                    if node:
                        await (here := Node(app, config, ports=given)).start()
                    else:
                        here = await stack.enter_async_context(connect(app, config=config, ports=given))
                except CoterieError as error:
                    assert not isinstance(error, ValueError | CorruptData), error  # noqa: PT017
                    await asyncio.sleep(0.5)
                    continue
                yield here.runtime
                return

    async def start(self) -> None:
        for engine in self.engines.values():
            await engine.start()
        async with self.opened():
            for customer in CUSTOMERS:
                await self.order(customer)
        await self.world.start("node", self.node)
        await self.world.start("watcher", self.watcher)
        await asyncio.sleep(1)

    async def node(self) -> None:
        async with self.opened(node=True):
            await asyncio.Event().wait()

    async def watcher(self) -> None:
        async def watch(mapping: Any) -> None:
            while True:
                seen, versions = self.watched.setdefault(mapping.name, {}), Counter[str]()
                seen.clear()
                with suppress(Unavailable):
                    async for change in mapping.watch():
                        assert change.version > versions[change.key], f"a watch went back: {change}"
                        versions[change.key] = change.version
                        if change.deleted:
                            assert mapping is newest, f"a watch invented {change}"
                            del seen[change.key]
                        else:
                            assert change.value >= seen.get(change.key, 0), f"a watch went back: {change}"
                            seen[change.key] = change.value
                await asyncio.sleep(1)

        async with self.opened():
            await asyncio.gather(watch(counts), watch(newest))

    async def client(self) -> None:
        async def work(action: Any) -> None:
            while not self.stopping:
                with suppress(Unavailable):
                    await action(random.choice(CUSTOMERS))
                await asyncio.sleep(self.pause_s * random.random())

        async with self.opened():
            await asyncio.gather(work(self.order), work(self.read))

    async def order(self, customer: str, mark: str = "") -> None:
        order = f"{customer}/{len(self.outcomes)}{mark or random.choice('.!')}"
        self.outcomes[order] = Outcome.UNKNOWN
        try:
            number = self.outcomes[order] = await place(customer, order)
            self.count[customer] = max(self.count[customer], number)
        except Unavailable as error:
            self.outcomes[order] = error.outcome

    async def read(self, customer: str, scans: float = 0.3) -> None:
        async for receipt in receipts.scan(f"{customer}/"):  # Whoever sees a receipt must see its order.
            self.count[customer] = max(self.count[customer], receipt.value)
        count, version = self.count.copy(), self.version.copy()
        if random.random() < scans:
            items = [item async for item in counts.scan()]
            assert tuple(item.key for item in items) == CUSTOMERS, f"a scan returned {items}"
        else:
            items = [await counts.get_item(customer) or Item(customer, 0, 0)]
            found = [item.value async for item in newest.scan(f"{customer}/")]
            assert max(found, default=0) >= count[customer], f"stale: {found} after {count}"
        for item in items:
            assert item.value >= count[item.key], f"stale: {item} after {count}"
            assert item.version >= version[item.key], f"a version fell: {item} after {version}"
            self.count[item.key] = max(self.count[item.key], item.value)
            self.version[item.key] = max(self.version[item.key], item.version)

    async def operator(self, *drained: str) -> None:
        """Drain each of these databases in turn; rebalance for an empty name."""
        async with self.opened() as runtime:
            for url in drained:
                if self.stopping:
                    break
                with suppress(Unavailable):
                    await (
                        drain_database(runtime, "customers", url)
                        if url
                        else rebalance_split(runtime, "customers")
                    )
                    await runtime.block(SplitBlock).move(find_split(runtime, "customers"))
                await asyncio.sleep(5 * self.pause_s * random.random())

    async def judge(self) -> int:
        """Let everything finish, check the outcome, and return how many times partitions have moved."""
        self.stopping = True
        self.world.check_processes()
        await asyncio.sleep(45 if self.world.storms else 8)
        watched = {name: dict(seen) for name, seen in self.watched.items()}
        async with self.opened() as runtime:
            table = await find_split(runtime, "customers").routing.refresh()
            assert table.next_move() is None, "the move never ended"
            final = {name: {i.key: i.value async for i in each.scan()} for name, each in app.maps.items()}
            for order, outcome in self.outcomes.items():
                if outcome is not Outcome.UNKNOWN:
                    assert final["orders"].get(order, Outcome.NOT_APPLIED) == outcome, (
                        f"{order} was {outcome}"
                    )
            for customer in CUSTOMERS:
                numbers = sorted(n for key, n in final["orders"].items() if key.startswith(customer))
                assert numbers == list(range(1, final["counts"].get(customer, 1) + 1)), (
                    f"{customer}: {numbers}"
                )
            assert final["newest"] == {f"{key}/{n}": n for key, n in final["counts"].items()}, (
                "a delete is lost"
            )
            assert final["receipts"] == {k: n for k, n in final["orders"].items() if "!" in k}, (
                "half a commit"
            )
            assert final["shipped"] == Counter(key.split("/")[0] for key in final["receipts"]), final[
                "shipped"
            ]
            assert watched == {name: final[name] for name in ("counts", "newest")}, "a watch missed a change"
            used = {"main", *(table.urls[each][-1] for each in table.owners if each != "main")}
            stores = [
                self.engines[name].memory.store
                for name in sorted(used if self.world.storms else self.engines)
            ]
            pages = [await store.scan("shop/map/", limit=10_000) for store in stores]
            assert sum(len(page.entries) for page in pages) == sum(map(len, final.values())), (
                "copies are left"
            )
            for customer in CUSTOMERS:  # No partition stays shut.
                await place(customer, f"{customer}/last!")
        return sum(place.epoch for place in table.placements)


async def storm(world: World) -> int:
    shop = Shop(world, pause_s=0.4)
    await shop.start()
    for name in ("client-1", "client-2"):
        await world.start(name, shop.client)
    await world.start("operator", shop.operator, *(*URLS, "") * 10)
    for host in ("operator", "client-1", "watcher"):  # Slow links leave room for races.
        for engine in shop.engines:
            world.link(host, engine, latency_s=(0.001, random.choice((0.002, 0.02, 0.15))))
    async with world.storm(20):
        await asyncio.sleep(20)
    return await shop.judge()


async def race(world: World) -> int:
    """No faults, but busy clients, one of them far away."""
    shop = Shop(world, pause_s=0.02)
    await shop.start()
    for name in ("client-1", "client-2"):
        await world.start(name, shop.client)
    await world.start("operator", shop.operator, *(*URLS, "") * 10)
    world.link("client-2", random.choice("abc"), latency_s=(0.001, 0.1))
    await asyncio.sleep(1.5)
    return await shop.judge()


class Tripwire(MemoryWatch):
    """Calls `trip` at each commit that an engine applies."""

    def __init__(self, engine: StandIn, trip: Any) -> None:
        super().__init__(engine.memory.store, "shop/")
        self.trip = trip
        engine.memory.store.follow(self)

    def offer(self, batch: Batch) -> None:
        self.trip()


async def interrupted(world: World, victim: str, fault: str) -> int:
    """Kill or pause the victim at the commit that the seed names; return the commits up to then."""
    shop, commits, over = Shop(world, pause_s=0.6), 0, asyncio.Event()
    await shop.start()

    def strike() -> None:
        world.crash(victim) if fault == "killed" else world.pause(victim, 8)
        over.set()

    def trip() -> None:
        nonlocal commits
        commits += not over.is_set()
        if commits == world.tape.seed and fault != "overtaken" and not over.is_set():
            world.later(0, strike)

    async def work() -> None:
        if victim == "mover":
            await shop.operator(URLS[0])
        else:
            async with shop.opened():
                await shop.order("ada", "!")
        world.later(0, over.set)

    for engine in shop.engines.values():
        Tripwire(engine, trip)
    source: Any = shop.engines["a"].memory.store
    scan = source.scan

    def tripping_scan(prefix: str, **options: Any) -> Any:
        if prefix == "shop/map/counts/":  # Between the mover's read of entries and its write.
            trip()
            if fault == "overtaken" and options["limit"] > 1 and not over.is_set():
                world.later(0, strike)
        return scan(prefix, **options)

    source.scan = tripping_scan
    async with shop.opened():
        await shop.read("ada", scans=0)  # From now on, this process remembers the guard.
        await world.start(victim, work)
        await over.wait()
        if victim == "writer":
            await asyncio.gather(shop.read("ada", scans=0), shop.read("ada", scans=1))
            await world.start("operator", shop.operator, *URLS)
    await world.start("client", shop.client)
    await asyncio.sleep(10)
    await shop.judge()
    return commits


async def lost_target(world: World) -> int:
    """A new database dies in the middle of a copy. The operator drops it, and later adds it again."""
    shop = Shop(world, pause_s=0.2)
    await shop.start()
    await shop.operator(URLS[2])
    target = shop.engines["c"].memory.store
    await world.start("operator", shop.operator, "")
    while not (await target.scan("shop/map/newest/")).entries:
        await asyncio.sleep(0.0001)
    world.crash("c")
    await world.start("client", shop.client)
    await shop.operator(URLS[2])
    await asyncio.sleep(30)
    async with shop.opened() as runtime:
        assert len(find_split(runtime, "customers").routing.table.needed) == 2, "the move is stuck"
    world.restart("c")
    await shop.operator("")
    return await shop.judge()


async def late_read(world: World) -> int:
    """A partition moves between the read of its guard and the read of an entry."""
    shop = Shop(world, pause_s=0.01)
    await shop.start()
    async with shop.opened() as runtime:
        routing, key = find_split(runtime, "customers").routing, "shop/map/counts/ada"
        await shop.read("ada", scans=0)
        owner = routing.table.owners[routing.sharding.partition(key)]
        store: Any = await routing.store(owner)
        get = store.get

        async def late_get(wanted: str) -> Any:
            await asyncio.sleep(5 if wanted == key else 0)
            return await get(wanted)

        store.get = late_get
        await asyncio.gather(shop.read("ada", scans=0), world.start("operator", shop.operator, *URLS))
    return await shop.judge()


MUTANTS = {
    "old copies come back": ("lost_target", Mover._transfer, "range(len(owners))", "()"),
    "commits ignore the guard": ("race", Partitions._guarded, ", seen.unchanged)", ",)"),
    "reads ignore the guard": ("writer killed", Partitions.get, "!= seen.unchanged.version", "< 0"),
    "narrow scans ignore the guard": ("race", Partitions.read, "== seen.unchanged.version", ">= 0"),
    "a late miss is trusted": ("late_read", Partitions.get, "entry is not None or", "True or"),
    "quick reads ignore intents": ("writer killed", Partitions.get, "now.will_write(key)", "False"),
    "the mover copies nothing": ("program", Mover._transfer, "for entry in entries]", "for entry in ()]"),
    "reads ignore intents": ("writer killed", Partitions.read, "seen.will_write(prefix)", "False"),
    "scans ignore intents": (
        "writer killed",
        reading._View.settled,
        "each.will_write(self._prefix)",
        "False",
    ),
    "scans ignore the table": ("race", reading.scan, "await view.is_current()", "True"),
    "watches ignore the table": ("race", reading.SplitWatch._follow, "await view.is_current()", "True"),
    "writers leave no notes": ("race", Partitions._noted, '!= "copying"', '!= ""'),
    "nothing is frozen": ("race", Mover._cut_over, '"frozen"', '"copying"'),
    "versions start over": ("race", Mover._cut_over, "max(0, rise)", "0"),
    "movers ignore intents": ("race", Mover._mark, "any(each.guard.intent for each in guards)", "False"),
    "a late mover writes": ("mover overtaken", Mover._write, ", fences=self._fences", ""),
    "a late writer decides": ("writer paused", Partitions._decide, "(Check(key, seen.guard.decided),)", "()"),
    "undecided intents apply": ("writer killed", Partitions.finish_if_abandoned, "== seen.intent_id", "!= 0"),
}


def scenario(name: str, mutant: str) -> Any:
    program = program_scenario(Trial(app="split_bank:app", nodes=2, duration_s=8))

    async def run(world: World) -> Any:
        if mutant:
            mutate(*MUTANTS[mutant][1:])
        if name == "program":
            return await program(world)
        if " " in name:
            return await interrupted(world, *name.split())
        return await {"storm": storm, "race": race, "lost_target": lost_target, "late_read": late_read}[name](
            world
        )

    return run
