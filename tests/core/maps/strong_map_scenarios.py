"""Expiry and batches under faults, each with its oracle."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from coterie import App, CoterieError, Transaction
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.maps.catalog import MapCatalog
from coterie._core.ports.context import current
from coterie._core.storage.reading import read_all
from coterie.errors import Unavailable
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn
from coterie.testing.simulation.world import run

YEAR_S = 365 * 86_400
FAULTS = ("partition", "latency", "pause", "kill", "clock", "engine", "schedule")


class Program:
    """One version of the program."""

    def __init__(self) -> None:
        self.app = App("club")
        self.seats = self.app.map("seats", int)
        self.total = self.app.map("total", int)


class Universe:
    """A world with an engine."""

    def __init__(self, world: World) -> None:
        self.world, self.engine = world, StandIn(world)
        self.store = self.engine.memory.store

    async def node(self, name: str, program: Program) -> None:
        await self.world.start(name, run_node, self.engine, program.app)
        await asyncio.sleep(1)

    @asynccontextmanager
    async def caller(self, program: Program) -> AsyncIterator[Program]:
        async with connected(self.engine, program.app):
            yield program

    async def client(self, name: str, program: Program, body: Callable[[Program], Any]) -> None:
        async def main() -> None:
            async with self.caller(program):
                await body(program)

        await self.world.start(name, main)

    async def storm(self, program: Program, operation: Callable[[Program], Any]) -> None:
        """Let four clients repeat an operation under faults, and kill them."""

        async def repeat(_: Program) -> None:
            while True:
                with suppress(CoterieError):
                    await operation(program)
                await asyncio.sleep(0.05 - self.world.time % 0.05 + 1e-6)  # Together, so that they race.

        for name in "abcd":
            await self.client(name, program, repeat)
        async with self.world.storm(5, classes=FAULTS):
            await asyncio.sleep(5)
        await asyncio.sleep(3)
        for name in "abcd":
            self.world.kill(name)
        await asyncio.sleep(5)

    def on_commit(self, prefix: str, tell: Callable[[Any], None]) -> None:
        watch = type("Watch", (MemoryWatch,), {"offer": staticmethod(tell)})
        self.store.follow(watch(self.store, prefix))

    async def keys(self, prefix: str) -> list[str]:
        return [entry.key for entry in await read_all(self.store, f"club/{prefix}")]


def simulate(scenario: Any, seed: int = 0) -> Any:
    async def main(world: World) -> Any:
        await (universe := Universe(world)).engine.start()
        return await scenario(universe)

    return run(main, seed=seed)


def runtime() -> Any:
    return current().bindings[MapCatalog].runtime


async def expiry_in_a_storm(u: Universe) -> None:
    """Nobody deletes a value that has no time to live."""
    program, last, deleted = Program(), dict[str, Any](), Counter[int]()
    rolls = random.Random(u.world.tape.seed)

    def note(batch: Any) -> None:
        for each in batch.changes:
            if each.value is None:
                deleted[last[each.key][-1]] += 1
            last[each.key] = each.value

    async def operation(p: Program) -> None:
        key = rolls.choice("xyz")
        await rolls.choice(
            (p.seats.get, partial(p.seats.put, value=0), partial(p.seats.put, value=1, ttl_s=0.02))
        )(key)

    u.on_commit("club/map/", note)
    await u.storm(program, operation)
    assert deleted.keys() == {1}


async def batches_in_a_storm(u: Universe) -> None:
    """An atomic `get_many` never sees half of a `put_many`."""
    sizes, rolls = set[int](), random.Random(u.world.tape.seed)

    async def operation(p: Program) -> None:
        await p.seats.put_many(dict.fromkeys("xyz", rolls.randrange(1000)))
        sizes.add(len(set((await p.seats.get_many([*"xyz"], atomic=True)).values())))

    await u.storm(Program(), operation)
    assert sizes == {1}


async def wrong_clocks(u: Universe) -> None:
    """One node of three and a caller are a year off. Entries still expire on time."""
    program, offset_s = Program(), YEAR_S * (-1) ** u.world.tape.seed

    async def write(p: Program) -> None:
        await asyncio.sleep(1)
        await p.seats.put("theirs", 1, ttl_s=19)
        await p.seats.get("ours")

    for name in "abc":
        await u.node(name, program)
    u.world.clock("a", offset_s=offset_s)
    async with u.caller(program):
        await program.seats.put("ours", 1, ttl_s=20)
        await u.client("caller", program, write)
        u.world.clock("caller", offset_s=offset_s)
        await asyncio.sleep(19)
        assert len(await u.keys("map/")) == 2
        await asyncio.sleep(3)
        assert await u.keys("map/") == []


async def wrong_clock_alone(u: Universe) -> None:
    """A caller whose clock is a year ahead reaches no node. Then only the node with such a clock is left."""
    program = Program()

    async def read(p: Program) -> None:
        await asyncio.sleep(1)
        with suppress(Unavailable):
            await p.seats.get("x")

    for name in "abc":
        await u.node(name, program)
    u.world.clock("a", offset_s=YEAR_S)
    async with u.caller(program):
        await program.seats.put("x", 1, ttl_s=30)
        await u.client("caller", program, read)
        u.world.clock("caller", offset_s=YEAR_S)
        u.world.block(["caller"], [*"abc"])
        await asyncio.sleep(3)
        for name in ("caller", "b", "c"):
            u.world.kill(name)
        await asyncio.sleep(25)
        assert await program.seats.get("x") == 1
        await asyncio.sleep(4)
        assert await u.keys("map/") == []


async def killed_at_a_commit(u: Universe) -> int:
    """The node dies at the commit that the seed names: in a task or a sweep."""
    p, commits = Program(), list[object]()

    @p.app.transactional
    async def both(txn: Transaction) -> None:
        txn.put(p.seats, "brief", 90, ttl_s=1)
        txn.put(p.total, "n", await txn.get(p.total, "n", 0) + 100)

    @p.app.task
    async def book() -> None:
        await p.total.update("n", lambda count: count + 1, default=0)
        await both()
        await p.seats.put_many({"x": 60, "y": 70}, atomic=False)
        await p.seats.update("a", lambda seat: seat + 1, default=0, ttl_s=1000)
        await p.total.get("n")

    def strike(batch: object) -> None:
        commits.append(batch)
        if len(commits) == u.world.tape.seed:
            u.world.later(0, lambda: (u.world.crash("node"), u.world.restart("node")))

    async with u.caller(Program()) as old:
        await old.seats.put_many({"a": 10, "b": 20, "c": 30})
    u.on_commit("club/", strike)
    await u.node("node", p)
    async with u.caller(p):
        for _ in range(20):
            with suppress(CoterieError):
                await book.options(id="once").run()
                break
            await asyncio.sleep(1)
        await asyncio.sleep(10)
        count = len(commits)
        assert [item.value async for item in p.seats.scan()] == [11, 20, 30, 60, 70]
        assert await p.total.get("n") == 101
    return count
