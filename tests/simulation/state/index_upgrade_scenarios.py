"""Processes that started before an index existed keep writing to its map."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest
from strong_map_scenarios import Program, Universe, row, runtime

from coterie import CoterieError, Transaction
from coterie.access import EncryptionKeys
from coterie.errors import AlreadyExists, Conflict, Unavailable
from coterie.gateway.admin.indexes import drop_index, indexes, reindex
from coterie.state.strong import index_binding
from coterie.state.strong.catalog import Catalog


async def old_caller(u: Universe) -> None:
    """A lookup finds each acknowledged write at once. After a drop, the caller stops marking its writes."""
    old, new, written = Program(), Program(row), list[str]()

    async def write(p: Program) -> None:
        for n in range(100):
            keys = [f"{n}/{each}" for each in range(100 if n == 25 else 1)]
            await p.seats.put_many(dict.fromkeys(keys, 15))
            written.extend(keys)
            await asyncio.sleep(0.1)

    await u.client("old", old, write)
    await asyncio.sleep(0.5)
    async with u.caller(new):
        while len(written) < 128:
            assert set(written) <= set(await new.find(1))
            await asyncio.sleep(0.1)
    async with u.caller(old):
        await drop_index(runtime(), new.index.path)
    await asyncio.sleep(2)
    assert await u.keys("derived/") == []


async def delayed_write(u: Universe) -> None:
    """A write is stuck in the network for the whole backfill."""
    new = Program(row)

    async def write(p: Program) -> None:
        await p.seats.put("x", 15)
        u.world.block(["old"], ["engine"])
        with suppress(Unavailable):
            await p.seats.put("y", 15)

    await u.client("old", Program(), write)
    await asyncio.sleep(0.1)
    async with u.caller(new):
        await new.index.wait_ready()
        assert await new.find(1) == ["x"]
        u.world.heal()
        await asyncio.sleep(10)
        assert await new.seats.get("y") == 15
        assert await new.find(1) == ["x", "y"]


async def unique_for_old_writers(u: Universe) -> None:
    """A version without the index, or without `unique`, obeys it, until an operator lifts it."""
    options = {"encrypt": EncryptionKeys("k" * 32)}
    old, new = (
        Program(row if u.world.tape.seed % 2 else None, **options),
        Program(row, unique=True, **options),
    )
    async with u.caller(old):
        await old.seats.put("x", 10)
        await u.node("new", new)
        await asyncio.sleep(3)
        for write in (
            lambda: old.seats.put("y", 11),
            lambda: old.seats.put("y", 11, ttl_s=60),
            lambda: old.seats.update("y", lambda _: 11),
            lambda: old.seats.put_many({"y": 30, "z": 31}),
        ):
            with pytest.raises(AlreadyExists, match="unique index 'row'"):
                await write()
        await asyncio.gather(*(old.seats.put("y", seat) for seat in (20, 30, 40)))
        with pytest.raises(Conflict, match="exists"):
            await old.seats.put("y", 50, expect=0)
        await old.seats.put_many({"x": 20, "y": 10})
        u.world.kill("new")
        with pytest.raises(Unavailable, match="no node that does"):
            await old.seats.put("z", 50)
        await asyncio.sleep(15)
        with pytest.raises(Unavailable, match="--only-unique"):
            await old.seats.put("z", 10)
        await drop_index(runtime(), new.index.path, only_unique=True)
        await old.seats.put("z", 50)  # The rollback is complete.
    async with u.caller(new):
        assert [await new.find(term) for term in (1, 2, 5)] == [["y"], ["x"], ["z"]]


async def new_version_of_a_unique_index(u: Universe) -> None:
    """It takes the place of the old one: writes go on when the last node with that has left."""
    old, new = Program(row, unique=True), Program(lambda seat: seat // 100, unique=True, version=2)
    await u.node("old", old)
    await u.node("new", new)
    u.world.kill("old")
    await asyncio.sleep(15)
    for program in (new, Program()):
        async with u.caller(program):
            await program.seats.put("x", 110)
            with pytest.raises(AlreadyExists):
                await program.seats.put("y", 120)


async def unique_without_a_backfill(u: Universe) -> None:
    """An index that has become unique stays so while all nodes are down."""
    await u.node("old", Program(row))
    await asyncio.sleep(2)
    await u.node("new", Program(row, unique=True))
    await asyncio.sleep(2)
    for name in ("old", "new"):
        u.world.kill(name)
    await asyncio.sleep(15)
    async with u.caller(Program()) as p:
        await p.seats.delete("x")
        with pytest.raises(Unavailable, match=r"unique index seats/row\.1"):
            await p.seats.put("x", 10)


async def rewritten_function(u: Universe) -> None:
    """Other code that gives the same terms uses the same index, whatever is pending."""
    async with u.caller(Program(row)) as old:
        await old.index.wait_ready()
        await old.seats.put_many({f"{n:03}": n for n in range(150)}, atomic=False)
    async with u.caller(Program()) as without:
        await without.seats.put("000", 1000)
    async with u.caller(Program(lambda seat: int(seat / 10))) as new:
        assert await new.find(100) == ["000"]
        assert [(each.id, each.state) for each in await indexes(runtime())] == [("row.1", "ready")]
        assert not runtime().bindings[Catalog].upkeep.counts


async def changed_function(u: Universe) -> None:
    """Other terms without a new version are an error, also if only the last entry shows it."""
    old, new = Program(row), Program(lambda seat: min(seat, 149) // 10)
    async with u.caller(old):
        await old.index.wait_ready()
        await old.seats.put_many({f"{n:03}": n for n in range(151)}, atomic=False)
    async with u.caller(new):
        for _ in range(2):
            for refused in (lambda: new.find(14), lambda: new.seats.put("x", 200)):
                with pytest.raises(Unavailable, match=r"(?s)'club/map/seats/150'.*raise its version"):
                    await refused()
            await asyncio.sleep(10)
    async with u.caller(old):
        assert await old.find(15) == ["150"]
    async with u.caller(new):
        await reindex(runtime(), "seats", "row")
        assert "150" in await new.find(14)


async def change_in_a_large_map(u: Universe) -> None:
    """Until the check comes to the entry that shows it, lookups are refused and nodes are not ready."""
    old, new = Program(row), Program(lambda seat: min(seat, 1199) // 10)
    async with u.caller(old):
        await old.index.wait_ready()
        await old.seats.put_many({f"{n:04}": n for n in range(1201)}, atomic=False)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(index_binding, "_CHECK_WAIT_S", 0)
        patch.setattr(index_binding, "_NEW_CODE_WAIT_S", 0)
        async with u.caller(new):
            with pytest.raises(Unavailable, match="not all entries are checked"):
                await new.find(119)
            assert "checked against new code" in str(runtime().not_ready())
            await asyncio.sleep(10)
            with pytest.raises(Unavailable, match="raise its version"):
                await new.find(119)


async def change_that_the_code_does_not_show(u: Universe) -> None:
    """What the function reads changes after its fingerprint was taken."""
    width = {"row": 10}
    program = Program(lambda seat: seat // width["row"])
    async with u.caller(program):
        await program.seats.put("x", 15)
        await program.index.wait_ready()
    width["row"] = 5
    async with u.caller(program):
        with pytest.raises(Unavailable, match="raise its version"):
            await program.find(3)


async def change_that_shows_during_the_upgrade(u: Universe) -> None:
    """The functions agree on all entries, until an old node writes another one."""
    old, new = Program(row), Program(lambda seat: min(seat, 99) // 10)

    @new.app.service
    class Desk:
        async def find(self, term: int) -> list[str]:
            return await new.find(term)

    await u.node("old", old)
    await asyncio.sleep(2)
    await u.node("new", new)
    async with u.caller(old):
        await old.seats.put("x", 150)
    u.world.kill("old")
    await asyncio.sleep(15)
    async with u.caller(new):
        with pytest.raises(Unavailable, match="raise its version"):
            await new.app.client(Desk).find(9)


async def records_of_old_writers(u: Universe) -> None:
    """What a program without the index deletes or overwrites leaves it, although nobody looks it up."""
    options = {"encrypt": EncryptionKeys("k" * 32)} if u.world.tape.seed % 2 else {}
    new = Program(row, unique=True, **options)
    await u.node("new", new)
    await u.node("other", Program(row, version=2, **options))
    await asyncio.sleep(2)
    async with u.caller(Program(**options)) as old:
        for key, seat in (("x", 10), ("y", 20), ("y", 30)):
            await old.seats.put(key, seat)
            await asyncio.sleep(310)
        await old.seats.delete("x")
    await asyncio.sleep(310)
    areas = Counter(key.split("/")[4] for key in await u.keys("derived/"))
    assert areas == {"terms": 2, "unique": 1}


async def old_handlers(u: Universe) -> None:
    """Among handlers that share a commit on an old node, only those with a duplicate fail."""
    old = Program()
    requests = old.app.topic("requests", int)

    @requests.subscribe(group="seating")
    async def seat(event: int, txn: Transaction) -> None:
        txn.put(old.seats, str(event), event)

    await u.node("old", old)
    await u.node("new", Program(row, unique=True))
    async with u.caller(old):
        await requests.publish_many([10, 11, 20, 30])
        await asyncio.sleep(20)
        assert [row(item.value) async for item in old.seats.scan()] == [1, 2, 3]


async def two_versions_in_a_storm(u: Universe) -> None:
    """After every commit, no row has two seats, as long as a node with the index has stayed a member."""
    new, rolls = Program(row, unique=True), random.Random(u.world.tape.seed)
    rows, seen = dict[str, int](), Counter[str]()

    def check(batch: Any) -> None:
        for each in batch.changes:
            seen["departures"] += "/member/" in each.key and each.value is None
            if "/map/" in each.key and not seen["departures"]:
                rows[each.key] = row(each.value[0])
                seen["unique" if len(set(rows.values())) == len(rows) else "duplicate"] += 1

    async def operation(p: Program) -> None:
        await p.seats.put(rolls.choice("wxyz"), rolls.randrange(70))

    async def repeat(p: Program) -> None:
        for _ in range(100):
            with suppress(CoterieError):
                await operation(p)
            await asyncio.sleep(0.05 - u.world.time % 0.05 + 1e-6)

    await u.node("new", new)
    await asyncio.sleep(2)
    u.on_commit("club/", check)
    await u.client("caller", new, repeat)
    await u.storm(Program(), operation)
    assert seen["unique"]
    assert not seen["duplicate"]
