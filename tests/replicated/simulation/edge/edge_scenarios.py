"""Three centre nodes and three edges write under faults. The oracle knows only what was acknowledged."""

import asyncio
import itertools
import random
import signal
from collections import Counter as Tally
from contextlib import suppress
from functools import partial

from coterie import App, CoterieError
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.kernel.runtime import Block
from coterie._core.ports.context import CURRENT, Call
from coterie.replicated import AddWinsSet, Edge, EventualMap, PNCounter, Record
from coterie.replicated.edge.centre import feeds
from coterie.replicated.edge.device import client, copy
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import HostWatcher, run_edge, run_node
from coterie.testing.simulation.standin import StandIn

CENTRE = ("c1", "c2", "c3")
EDGES = {"e1": ("a/",), "e2": ("a/", "b/"), "e3": ("b/",)}
KEYS = [f"{prefix}/{number}" for prefix in "abc" for number in range(2)]


class Shelf(Record):
    count: PNCounter
    items: AddWinsSet[int]


app = App("store")
shelves = EventualMap(app, "shelves", Shelf)


class Oracle:
    def __init__(self) -> None:
        self.writing = True
        self.calls: dict[str, Call] = {}
        self.tried, self.counted = Tally[str](), Tally[str]()
        self.present: set[tuple[str, int]] = set()
        self.removing: set[tuple[str, int]] = set()
        self.removed: set[tuple[str, int]] = set()
        self._items = itertools.count()

    async def change(self, key: str) -> None:
        item, taken = next(self._items), set[tuple[str, int]]()

        def edit(shelf: Shelf) -> None:
            shelf.count.add(1)
            shelf.items.add(item)
            for other in sorted(shelf.items):
                if random.random() < 0.1:
                    shelf.items.remove(other)
                    taken.add((key, other))
            self.removing |= taken

        self.tried[key] += 1
        with suppress(CoterieError):
            await shelves.update(key, edit)
            self.counted[key] += 1
            self.present.add((key, item))
            self.removed |= taken

    def watch(self, pause_s: float) -> HostWatcher:
        oracle = self

        class Writer(Block):
            name, tasks = "writer", ()

            async def run(self) -> None:
                oracle.calls[self.runtime.name] = self.runtime.call
                self.tasks = (asyncio.create_task(self.write()),)

            async def write(self) -> None:
                while oracle.writing:
                    await oracle.change(random.choice(keys_of(self.runtime.name)))
                    await asyncio.sleep(random.uniform(0, 2 * pause_s))

            async def close(self) -> None:
                await cancel_and_wait(self.tasks)

        return HostWatcher(blocks=(Writer,))

    async def judge(self) -> None:
        first: dict[str, object] = {}
        for host, call in self.calls.items():
            CURRENT.set(call)
            for key in keys_of(host):
                shelf = await shelves.get(key)
                count, items = shelf.count.value, {(key, item) for item in shelf.items}
                assert self.counted[key] <= count <= self.tried[key], f"{host} miscounts {key}"
                assert {each for each in self.present - self.removing if each[0] == key} <= items, (
                    f"{host} lost items"
                )
                assert not items & self.removed, f"removed items are back on {host}"
                assert first.setdefault(key, (count, items)) == (count, items), f"{host} differs in {key}"
            if host in EDGES:
                status = call.bindings[Edge].status()
                assert (status.pending_keys, status.problem) == (0, ""), f"{host}: {status}"
        assert self.removed
        assert self.calls.keys() == {*CENTRE, *EDGES}


def keys_of(host: str) -> list[str]:
    return [key for key in KEYS if key.startswith(EDGES.get(host, ""))]


async def start(world: World, oracle: Oracle) -> None:
    engine = StandIn(world)
    await engine.start()
    for name in CENTRE:
        await world.start(name, partial(run_node, edge_maps="shelves", watch=oracle.watch(1)), engine, app)
    for name, prefixes in EDGES.items():
        edge = partial(run_edge, every_s=2 if name == "e3" else 0, watch=oracle.watch(0.3))
        await world.start(name, edge, engine, app, CENTRE, ",".join(f"shelves={each}" for each in prefixes))


async def settle(world: World, oracle: Oracle) -> None:
    oracle.writing = False
    for _ in range(50):
        for name in (*CENTRE, *EDGES):  # One that was still stopping is revived a round later.
            world.revive(name)
        await asyncio.sleep(5)
        with suppress(AssertionError):
            return await oracle.judge()
    return await oracle.judge()


async def storm(world: World) -> None:
    oracle, dice = Oracle(), world.tape._stream("edges")
    if dice.chance(0.5):  # Uploads and downloads in many parts, and edges that accept a stale node at once.
        copy.BATCH_BYTES = feeds.BATCH_BYTES = 100
        client.PATIENCE_S = 0
    await start(world, oracle)
    async with world.storm(20):
        for name in (*EDGES, *EDGES):  # Besides the random faults: an edge moves while the centre is split.
            cuts = world.partition(*({each} for each in CENTRE))
            await asyncio.sleep(1.5)
            if dice.chance(0.3):
                world.signal(name, signal.SIGTERM)
            for node in CENTRE:
                world.reset(name, node)
            await asyncio.sleep(1.5)
            world.heal(cuts)
            world.revive(name)
            await asyncio.sleep(0.5)
    await settle(world, oracle)


async def month(world: World) -> None:
    """e1 is cut off for 30 days. Everybody works for a second a day, and is paused in between."""
    oracle = Oracle()
    await start(world, oracle)
    await asyncio.sleep(5)
    world.partition({"e1"}, CENTRE)
    for _ in range(30):
        for name in world.hosts:
            world.pause(name, 86399)
        await asyncio.sleep(86400)
    assert oracle.calls["e1"].bindings[Edge].status().pending_keys == 2
    world.heal()
    await settle(world, oracle)
