"""Expiry, indexes, counters and caches under faults and across versions, each with its oracle."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import pytest

from coterie import App, CoterieError, Transaction, idempotency_key, idempotent
from coterie.access import EncryptionKeys
from coterie.engines.memory.watches import MemoryWatch
from coterie.errors import AlreadyExists, CorruptData, InvalidArgument, Unavailable
from coterie.gateway.admin.diagnosis import Facts, diagnose
from coterie.gateway.admin.indexes import drop_index, duplicates, indexes, reindex
from coterie.kernel.reading import read_all
from coterie.ports.context import current
from coterie.ports.store import Commit, Put
from coterie.security.rekey import rekey
from coterie.state.strong.catalog import Catalog
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn
from coterie.testing.simulation.world import run

YEAR_S = 365 * 86_400
FAULTS = ("partition", "latency", "pause", "kill", "clock", "engine", "schedule")


class Program:
    """One version of the program. `term` is the function of its index, if it has one."""

    def __init__(self, term: Any = None, *, unique: bool = False, version: int = 1, **options: Any) -> None:
        self.app = App("club")
        self.seats = self.app.map("seats", int, **options)
        self.total = self.app.counter("total")
        self.index = term and self.seats.index("row", term, unique=unique, version=version)

    async def find(self, term: int) -> list[str]:
        return [item.key async for item in self.index.find(term)]


def row(seat: int) -> int:
    return seat // 10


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
    return current().bindings[Catalog].runtime


async def indexes_in_a_storm(u: Universe) -> None:
    """After every commit, the records are exactly those of the entries, and no row has two seats."""
    program, data, wrong = Program(row, unique=True), dict[str, Any](), list[object]()
    rolls = random.Random(u.world.tape.seed)

    def check(batch: Any) -> None:
        data.update((each.key, each.value) for each in batch.changes)
        rows = {key[-1]: row(value[-1]) for key, value in data.items() if value and "/map/" in key}
        records = sorted(
            (k[-1], int(k[-5])) for k, value in data.items() if value is not None and "/terms/" in k
        )
        if records != sorted(rows.items()) or len(set(rows.values())) < len(rows):
            wrong.append((rows, records))

    async def operation(p: Program) -> None:
        (key, other), seat, ttl_s = (
            rolls.sample("uvwxyz", 2),
            rolls.randrange(10, 60),
            rolls.choice((None, 0.2)),
        )
        await rolls.choice(
            (
                partial(p.seats.put, key, seat, ttl_s=ttl_s),
                partial(p.seats.update, key, lambda _: seat, ttl_s=ttl_s),
                partial(p.seats.put_many, {key: seat, other: seat + 10}),
                partial(p.seats.delete, key),
                partial(p.find, row(seat)),
            )
        )()

    async with u.caller(program):
        await program.index.wait_ready()
    u.on_commit("club/", check)
    await u.storm(program, operation)
    assert len(data) > 20
    assert wrong == []


async def old_writers_in_a_storm(u: Universe) -> None:
    """A lookup finds what a version without the index has just written."""
    old, new, rolls = Program(), Program(row), random.Random(u.world.tape.seed)
    truth, missed, checked = dict[str, Any](), list[str](), list[str]()

    async def look(p: Program) -> None:
        while True:
            before, term = dict(truth), rolls.randrange(3)
            with suppress(Unavailable):
                found = await p.find(term)
                stable = [key for key, change in before.items() if truth[key] is change]
                checked.extend(stable)
                missed.extend(key for key in stable if (key in found) != (row(before[key].value[0]) == term))
            await asyncio.sleep(0.02)

    async def operation(p: Program) -> None:
        key = rolls.choice("stuvwxyz")
        for _ in range(3):
            await p.seats.put(key, rolls.randrange(30))

    async with u.caller(new):
        await new.index.wait_ready()
    u.on_commit("club/map/", lambda batch: truth.update((each.key[-1], each) for each in batch.changes))
    await u.client("reader", new, look)
    await u.storm(old, operation)
    assert checked
    assert missed == []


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


async def counting_in_a_storm(u: Universe) -> None:
    """A read has all additions acknowledged before it, and at most those begun by its end."""
    program, adds, wrong = Program(), Counter[str](), list[object]()

    async def add(p: Program) -> None:
        adds["begun"] += 1
        await p.total.add("n")
        adds["done"] += 1

    async def operation(p: Program) -> None:
        await asyncio.gather(*(add(p) for _ in range(4)))
        if not (least := adds["done"]) <= (read := await p.total.get("n")) <= adds["begun"]:
            wrong.append((least, read))

    await u.storm(program, operation)
    assert adds["done"] > 100
    assert wrong == []


async def batches_in_a_storm(u: Universe) -> None:
    """An atomic `get_many` never sees half of a `put_many`."""
    sizes, rolls = set[int](), random.Random(u.world.tape.seed)

    async def operation(p: Program) -> None:
        await p.seats.put_many(dict.fromkeys("xyz", rolls.randrange(1000)))
        sizes.add(len(set((await p.seats.get_many([*"xyz"], atomic=True)).values())))

    await u.storm(Program(), operation)
    assert sizes == {1}


async def cache_in_a_partition(u: Universe) -> None:
    """A cache answers for as long as its bound allows, then fails, and recovers."""
    program, seen = Program(), list[tuple[float, object]]()
    cache = program.seats.cache(max_staleness_s=1)

    async def read(_: Program) -> None:
        while True:
            began, value = u.world.time, None
            with suppress(Unavailable):
                value = await cache.get("x")
            seen.append((began, value))
            await asyncio.sleep(0.05)

    async with u.caller(program):
        await program.seats.put("x", 1)
        await u.client("reader", program, read)
        await asyncio.sleep(0.5)
        u.world.block(["engine"], ["reader"])
        await program.seats.put("x", 2)
        written = u.world.time
        await asyncio.sleep(10)
    assert written < max(at for at, value in seen if value == 1) <= written + 1
    assert seen[-1][1] is None
    u.world.heal()
    await asyncio.sleep(30)
    assert seen[-1][1] == 2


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


async def rolling_upgrade(u: Universe) -> None:
    """An index is added, rolled back, changed and dropped. The old node never hears of the new version."""
    old, new, changed = Program(), Program(row), Program(lambda seat: seat // 100, version=2)

    @old.app.service
    class Desk:
        async def book(self, key: str, seat: int) -> None:
            await old.seats.put(key, seat)

    async def book(key: str) -> None:
        async with u.caller(old):
            await old.app.client(Desk).book(key, 15)

    await u.node("old", old)
    await book("before")
    async with u.caller(new):
        assert await new.find(1) == ["before"]
        await asyncio.sleep(3)
        await book("during")
        assert await new.find(1) == ["before", "during"]
        assert [each.state for each in await indexes(runtime())] == ["ready"]
        u.world.kill("old")
        await new.index.wait_ready()
        await u.node("rollback", old)
        await book("later")
        assert [(each.state, each.pending) for each in await indexes(runtime())] == [("ready", 1)]
        assert await new.find(1) == ["before", "during", "later"]
        u.world.kill("rollback")
    await u.node("new", new)
    async with u.caller(changed):
        assert await changed.find(0) == ["before", "during", "later"]
        with pytest.raises(InvalidArgument, match="still declared"):
            await drop_index(runtime(), new.index.path)
        u.world.kill("new")
        await asyncio.sleep(15)
        found = diagnose(Facts(0, [], {}, indexes=await indexes(runtime())))
        assert f"coterie maps drop-index TARGET {new.index.path}" in [each.command for each in found]
        await drop_index(runtime(), new.index.path)
        assert not [key for key in await u.keys("") if new.index.id in key]


async def existing_data(u: Universe) -> None:
    """A unique index keeps old duplicates, refuses new ones, and skips what its function cannot handle."""
    async with u.caller(Program()) as old:
        await old.seats.put_many({"x": 5, "y": 5, "zero": 0, "k" * 1000: 2})
    async with u.caller(Program(lambda seat: 10 // seat, unique=True)) as new:
        with pytest.raises(AlreadyExists):
            await new.seats.put("z", 5)
        assert await new.find(2) == ["x", "y"]
        assert await new.find(5) == ["k" * 1000]
        with pytest.raises(CorruptData, match="'x' and 'y' have the same term"):
            await new.index.get(2)
        assert await duplicates(runtime()) == {new.index.path: ["x", "y"]}
        assert "has duplicates" in repr(diagnose(Facts(0, [], {}, indexes=await indexes(runtime()))))
        async with u.caller(old):
            await old.seats.delete("x")
        assert await duplicates(runtime()) == {}
        with pytest.raises(AlreadyExists):
            await new.seats.put("z", 5)
        await new.seats.put("zero", 1)
        await u.store.commit(Commit((Put("club/map/seats/raw", b"\x01"),)))
        await reindex(runtime(), "seats", "row")
        assert await new.find(10) == ["raw", "zero"]


async def rotating_keys(u: Universe) -> None:
    """After `rekey`, the new key alone serves the index, and entries still expire."""
    old, new = "o" * 32, "n" * 32
    async with u.caller(Program(row, encrypt=EncryptionKeys(old))) as p:
        await p.seats.put("x", 15, ttl_s=30)
        await p.index.wait_ready()
    async with u.caller(Program(row, encrypt=EncryptionKeys(new, old))):
        assert {each.state for each in await rekey(runtime())} == {"rewritten"}
    async with u.caller(Program(row, encrypt=EncryptionKeys(new))) as p:
        assert await p.find(1) == ["x"]
        await asyncio.sleep(32)
    assert await u.keys("map/") == await u.keys("derived/") == []


async def killed_at_a_commit(u: Universe) -> int:
    """The node dies at the commit that the seed names: in a backfill, a call, a compaction or a sweep."""
    p, commits = Program(row, unique=True), list[object]()

    @p.app.transactional
    async def both(txn: Transaction) -> None:
        txn.put(p.seats, "brief", 90, ttl_s=1)
        txn.add(p.total, "n", 100)

    @p.app.service
    class Desk:
        @idempotent
        async def book(self) -> None:
            await p.total.add("n")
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
        await asyncio.gather(*(old.total.add("n") for _ in range(40)))
    await u.store.commit(Commit(tuple(Put(f"club/map/total/n/#/{n}", b"\xa10") for n in range(40))))
    u.on_commit("club/", strike)
    await u.node("node", p)
    async with u.caller(p):
        for _ in range(20):
            with suppress(CoterieError), idempotency_key("once"):
                await p.app.client(Desk).book()
                break
            await asyncio.sleep(1)
        await asyncio.sleep(10)
        count = len(commits)
        await p.index.wait_ready()
        assert [item.value async for item in p.index.range()] == [11, 20, 30, 60, 70]
        assert await p.total.get("n") == 141
    return count
