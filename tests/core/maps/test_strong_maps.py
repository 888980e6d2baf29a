"""Expiry and batches without faults, in virtual time."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import wraps
from typing import Any

import pytest

from coterie import App, Item, Transaction
from coterie._core.maps import MapBinding
from coterie._core.maps.block import StateBlock
from coterie._core.storage.reading import read_all
from coterie.errors import (
    Conflict,
    Fenced,
    InvalidArgument,
    TooLarge,
)
from coterie.testing import Cluster
from coterie.testing.simulation.world import run


@dataclass(frozen=True)
class User:
    email: str | None
    age: float = 0


def virtual(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(test)
    def in_world(**fixtures: Any) -> None:
        run(lambda _: test(**fixtures), seed=0)

    return in_world


async def keys(items: AsyncIterator[Item[Any]]) -> list[str]:
    return [item.key async for item in items]


async def stored(cluster: Cluster, prefix: str) -> list[str]:
    return [each.key for each in await read_all(cluster.nodes[0].runtime.ports.store, f"club/{prefix}")]


app = App("club")
numbers = app.map("numbers", int)
users = app.map("users", User)


@app.transactional
async def within(txn: Transaction, body: Callable[[Transaction], Any]) -> Any:
    result = body(txn)
    return await result if asyncio.iscoroutine(result) else result


@pytest.mark.parametrize(
    "read",
    [
        lambda: users.get("a"),
        lambda: users.get_item("a"),
        lambda: users.get_many(["a", "b"]),
        lambda: users.get_many(["a", "b"], atomic=True),
        lambda: keys(users.scan()),
        lambda: within(lambda txn: txn.get(users, "a")),
        lambda: within(lambda txn: txn.scan(users)),
    ],
)
@virtual
async def test_no_read_waits_for_the_sweeper(read: Any) -> None:
    async with Cluster(app, nodes=1) as cluster:
        await users.put("a", User("a@"), ttl_s=0.1)
        await asyncio.sleep(0.09)
        assert await read()
        await asyncio.sleep(0.02)
        assert not await read()
        assert await stored(cluster, "map/") == []
        await asyncio.sleep(1)
        assert await stored(cluster, "expiry/") == []


@virtual
async def test_put_replaces_the_deadline_and_update_keeps_it() -> None:
    async with Cluster(app, nodes=1) as cluster:
        await numbers.put_many(dict.fromkeys(("put", "updated", "renewed", "txn"), 1), ttl_s=5)
        await numbers.put("put", 2)
        assert await numbers.update("updated", lambda n: n + 1, default=0) == 2
        for _ in range(5):
            await numbers.update("renewed", lambda n: n + 1, default=0, ttl_s=20)
            await asyncio.sleep(0.01)
        await within(lambda txn: (txn.put(numbers, "txn", 2, ttl_s=1), txn.put(numbers, "txn", 3)))
        await asyncio.sleep(7)
        assert {i.key: i.value async for i in numbers.scan()} == {"put": 2, "renewed": 6, "txn": 3}
        assert len(await stored(cluster, "expiry/")) == 1


@virtual
async def test_a_time_to_live_can_be_read_and_kept() -> None:
    def in_one_transaction(txn: Transaction) -> None:
        txn.put(users, "c", User(None, 2), ttl_s="keep")
        txn.put(users, "c", User(None, 2), ttl_s="keep")
        txn.put(users, "d", User(None), ttl_s=8)
        txn.put(users, "d", User(None, 2), ttl_s="keep")
        txn.delete(users, "e")
        txn.put(users, "e", User(None, 2), ttl_s="keep")

    async with Cluster(app, nodes=1) as cluster:
        await users.put_many(dict.fromkeys("abcde", User(None)), ttl_s=5)
        first = await users.get_item("a")
        assert first is not None
        assert first.expires_at == pytest.approx(cluster.nodes[0].runtime.ports.clock.time() + 5, abs=0.01)
        await asyncio.sleep(2)
        await users.put("a", User(None, 2), expect=first.version, ttl_s="keep")
        await users.put_many(dict.fromkeys("bf", User(None, 2)), ttl_s="keep")
        await within(in_one_transaction)
        for items in (
            [item async for item in users.scan()],
            await within(lambda txn: txn.scan(users, limit=9)),
        ):
            later = [item.expires_at and round(item.expires_at - first.expires_at) for item in items]
            assert later == [0, 0, 0, 5, None, None]
        await asyncio.sleep(10)
        assert await stored(cluster, "map/") == ["club/map/users/e", "club/map/users/f"]


@virtual
async def test_an_expired_entry_frees_its_key() -> None:
    async with Cluster(app, nodes=1):
        await numbers.put("a", 1, expect=0, ttl_s=0.1)
        with pytest.raises(Conflict, match="exists"):
            await numbers.put("a", 2, expect=0, ttl_s=1)
        await asyncio.sleep(0.11)
        await numbers.put("a", 2, expect=0)


@virtual
async def test_a_node_that_has_never_seen_a_time_to_live_can_take_an_expired_key() -> None:
    async with Cluster(app, nodes=3) as cluster:
        await asyncio.sleep(20)  # The nodes have looked for timers, and found none.
        await numbers.put("a", 1, ttl_s=0.1)
        await cluster.kill(0)
        await asyncio.sleep(0.2)
        expiry = cluster.nodes[0].runtime.bindings[MapBinding, numbers].expiry
        assert expiry is not None
        assert not expiry.in_use
        await numbers.put("a", 2, expect=0)
        assert await numbers.get("a") == 2


@pytest.mark.parametrize("watched", [True, False])
@virtual
async def test_entries_expire_after_their_writer_has_died(watched: bool) -> None:
    async with Cluster(app, nodes=2, lease_s=30) as cluster:
        await numbers.put_many({str(n): n for n in range(1500)}, ttl_s=40, atomic=False)
        await cluster.kill(0)
        if watched:
            async with asyncio.timeout(43):
                changes = numbers.watch(initial=False)
                assert all([(await anext(changes)).deleted for _ in range(1500)])
                await changes.aclose()
        else:
            await asyncio.sleep(305)
        assert await stored(cluster, "map/") == await stored(cluster, "expiry/") == []


@virtual
async def test_a_plain_map_stores_only_its_values() -> None:
    async with Cluster(app, nodes=1) as cluster:
        await numbers.put_many({"a": 1, "b": 2})
        await numbers.update("a", lambda _: 3)
        entries = await read_all(cluster.nodes[0].runtime.ports.store, "club/")
        assert [each.value for each in entries if "numbers" in each.key] == [b"\x03", b"\x02"]


@virtual
async def test_batches_are_atomic_unless_they_say_otherwise() -> None:
    many = {f"{n:03}": User(f"{n}@") for n in range(200)}
    async with Cluster(app, nodes=1):
        with pytest.raises(TooLarge, match="atomic=False"):
            await users.put_many(many)
        with pytest.raises(InvalidArgument):
            await users.put_many({**many, "z": 1}, atomic=False)
        assert await keys(users.scan()) == []
        with pytest.raises(TooLarge) as refused:
            await users.put_many({**many, "z": User("@" * 2_000_000)}, atomic=False)
        assert refused.value.outcome == "unknown"
        await users.put_many(many, atomic=False)
        await users.put_many({})
        assert await users.get_many([*many, "absent"]) == many
        with pytest.raises(TooLarge, match="atomic=False"):
            await users.get_many(many, atomic=True)


@virtual
async def test_a_lost_lease_fences_every_kind_of_write() -> None:
    async with Cluster(app, nodes=1):
        async with app.lock("door") as lease:
            await users.put("a", User("a@"), fence=lease)
        for write in (
            users.delete("a", fence=lease),
            users.update("a", lambda _: User(None), fence=lease),
            numbers.put("a", 1, ttl_s=1, fence=lease),
            numbers.put_many({"a": 1}, fence=lease),
        ):
            with pytest.raises(Fenced):
                await write


@virtual
async def test_bad_input_is_explained() -> None:
    club = App("club")
    texts = club.map("texts", str)
    async with Cluster(club, nodes=1):
        for call, words in (
            *((texts.put("a", "", ttl_s=bad), "ttl_s must") for bad in (0, -1, math.nan, 1e99, "5", True)),
            (texts.get_many("abc"), "list of keys"),
            (texts.put_many([("a", "b")]), "requires a dict"),
        ):
            with pytest.raises(InvalidArgument, match=words):
                await call


@virtual
async def test_renewing_an_entry_leaves_few_timers_and_expires_it_on_time() -> None:
    key = "é" * 500
    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        for _ in range(60):
            await asyncio.gather(numbers.put(key, 1, ttl_s=40), numbers.delete(key))
            await numbers.put(key, 1, ttl_s=40)
            await asyncio.sleep(1)
            assert len(await stored(cluster, "expiry/")) <= 5
        await asyncio.sleep(38.9)
        assert await stored(cluster, "map/")
        await asyncio.sleep(1.2)
        assert await stored(cluster, "map/") == await stored(cluster, "expiry/") == []


@virtual
async def test_expired_entries_are_counted() -> None:
    async with Cluster(app, nodes=1) as cluster:
        await numbers.put_many({"a": 1, "b": 2}, ttl_s=1)
        await asyncio.sleep(5)
        (family,) = cluster.nodes[0].runtime.block(StateBlock).collect()
        assert family.name == "coterie_map_entries_expired_total"
        assert [sample.value for sample in family.samples] == [2]
