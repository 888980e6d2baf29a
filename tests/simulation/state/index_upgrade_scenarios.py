"""Processes that started before an index existed keep writing to its map."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest
from strong_map_scenarios import Program, Universe, row, runtime

from coterie import AlreadyExists, Conflict, CoterieError, EncryptionKeys, Transaction, Unavailable, as_tenant
from coterie.gateway.admin.indexes import drop_index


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
    """A version without the index, or without `unique`, obeys it while a node declares it."""
    options = {"per_tenant": True, "encrypt": EncryptionKeys("k" * 32)}
    old, new = (
        Program(row if u.world.tape.seed % 2 else None, **options),
        Program(row, unique=True, **options),
    )
    async with u.caller(old):
        with as_tenant("other"):
            await old.seats.put("x", 20)
        with as_tenant("one"):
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
            await old.seats.put("z", 50)  # The rollback is complete.
    async with u.caller(new):
        with as_tenant("one"):
            assert [await new.find(term) for term in (1, 2, 5)] == [["y"], ["x"], ["z"]]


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
