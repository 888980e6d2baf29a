"""Expiry, batches, indexes, counters and caches without faults, in virtual time."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import wraps
from typing import Any

import pytest

from coterie import App, Transaction
from coterie.access import EncryptionKeys, Principal, Role, acting_as
from coterie.errors import (
    AlreadyExists,
    Conflict,
    Fenced,
    InvalidArgument,
    InvalidConfiguration,
    NotRunning,
    PermissionDenied,
    TooLarge,
    Unsupported,
)
from coterie.gateway.admin.maps import delete_entry, put_entry
from coterie.kernel.reading import read_all
from coterie.state.strong import MapBinding
from coterie.state.strong.catalog import Catalog
from coterie.testing import Cluster
from coterie.testing.simulation.world import run
from coterie.types import Item


@dataclass(frozen=True)
class User:
    email: str | None
    age: float = 0
    tags: tuple[str, ...] = ()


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
by_email = users.index("email", lambda user: user.email, unique=True)
by_age = users.index("age", lambda user: user.age)
by_tag = users.multi_index("tag", lambda user: user.tags)
views = app.counter("views")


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
        lambda: by_email.get("a@"),
        lambda: users.cache(max_staleness_s=60).get("a"),
        lambda: within(lambda txn: txn.get(users, "a")),
        lambda: within(lambda txn: txn.scan(users)),
    ],
)
@virtual
async def test_no_read_waits_for_the_sweeper(read: Any) -> None:
    async with Cluster(app, nodes=1) as cluster:
        await by_email.wait_ready()
        await users.put("a", User("a@"), ttl_s=0.1)
        await asyncio.sleep(0.09)
        assert await read()
        await asyncio.sleep(0.02)
        assert not await read()
        assert await stored(cluster, "map/") == []
        await asyncio.sleep(1)
        assert await stored(cluster, "derived/") == []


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
        assert len(await stored(cluster, "derived/")) == 1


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
        await by_age.wait_ready()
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
            [item async for item in by_age.find(2)],
            await within(lambda txn: txn.scan(users, limit=9)),
        ):
            later = [item.expires_at and round(item.expires_at - first.expires_at) for item in items]
            assert later == [0, 0, 0, 5, None, None]
        await asyncio.sleep(10)
        assert await stored(cluster, "map/") == ["club/map/users/e", "club/map/users/f"]


@virtual
async def test_an_expired_entry_frees_its_key_and_its_unique_term() -> None:
    async with Cluster(app, nodes=1):
        await users.put("a", User("a@"), ttl_s=0.1)
        await numbers.put("a", 1, expect=0, ttl_s=0.1)
        with pytest.raises(Conflict, match="exists"):
            await numbers.put("a", 2, expect=0, ttl_s=1)
        await asyncio.sleep(0.11)
        await numbers.put("a", 2, expect=0)
        await users.put("b", User("a@"))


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
        assert await stored(cluster, "map/") == await stored(cluster, "derived/") == []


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
        with pytest.raises(AlreadyExists):
            await users.put_many({"a": User("same"), "b": User("same")})
        assert await keys(users.scan()) == []
        with pytest.raises(AlreadyExists) as refused:
            await users.put_many({**many, "z": User("0@")}, atomic=False)
        assert refused.value.outcome == "unknown"
        await users.put_many(many, atomic=False)
        await users.put_many({})
        assert await users.get_many([*many, "absent"]) == many
        with pytest.raises(TooLarge, match="atomic=False"):
            await users.get_many(many, atomic=True)


@virtual
async def test_every_write_path_keeps_the_indexes() -> None:
    async with Cluster(app, nodes=1) as cluster:
        await asyncio.sleep(1)
        await users.put("a|/", User("a@", 30, ("x", "y")))
        await users.put_many({"b": User("b@", -2.5, ("y",)), "c": User(None, 4), "d": User(None, 100)})
        await users.update("c", lambda _: User(None, 30, ("x" * 2000,)))
        assert await keys(by_age.range()) == ["b", "a|/", "c", "d"]
        assert await keys(by_age.range(30, 100)) == await keys(by_age.find(30)) == ["a|/", "c"]
        assert await keys(by_age.range(0, limit=1)) == ["a|/"]
        assert await keys(by_age.range(50, 0)) == []
        assert await keys(by_tag.range()) == ["a|/", "c", "b"]
        assert await keys(by_tag.find("x" * 2000)) == await keys(by_tag.range("x" * 500, "x" * 2001)) == ["c"]
        with pytest.raises(AlreadyExists, match="unique index 'email'"):
            await within(lambda txn: txn.put(users, "c", User("a@")))
        await users.put_many({"a|/": User("b@"), "b": User("a@")})  # A swap is allowed.
        assert await keys(by_email.range()) == ["b", "a|/"]
        await users.delete("a|/")
        await within(lambda txn: [txn.delete(users, key) for key in "bcd"])
        assert await stored(cluster, "derived/") == []
        assert not cluster.nodes[0].runtime.bindings[Catalog].upkeep.counts["users", "lookup_by_scan"]


@pytest.mark.slow
@virtual
async def test_handlers_that_share_a_commit_keep_indexes_counters_and_deadlines() -> None:
    club = App("club")
    seats, total, requests = club.map("seats", int), club.counter("total"), club.topic("requests", int)
    by_seat = seats.index("seat", lambda seat: seat, unique=True)

    @requests.subscribe(group="seating")
    async def seat(event: int, txn: Transaction) -> None:
        txn.put(seats, str(event), event // 2, ttl_s=900)
        txn.add(total, "seats")

    async with Cluster(club, nodes=1, lease_s=30) as cluster:
        await requests.publish_many(range(20))
        await asyncio.sleep(600)
        assert [item.value async for item in by_seat.range()] == list(range(10))
        assert await total.get("seats") == 10
        await asyncio.sleep(910)
        assert await stored(cluster, "derived/") == []


@virtual
async def test_rules_apply_and_encrypted_terms_stay_hidden() -> None:
    club = App("club")
    staff = club.grant(Role("staff"), to=["user:ada"])
    options = {"encrypt": EncryptionKeys("k" * 32), "read": staff, "write": staff}
    notes, count = club.map("notes", str, **options), club.counter("count", **options)
    by_text, cache = notes.index("text", lambda text: text, unique=True), notes.cache(max_staleness_s=9)
    async with Cluster(club, nodes=1) as cluster:
        await notes.put("of a", "diagnosis", ttl_s=60)
        await count.add("n")
        assert await keys(by_text.find("diagnosis")) == ["of a"]
        assert (await cache.get("of a"), await count.get("n")) == (
            "diagnosis",
            1,
        )
        everything = repr(await read_all(cluster.nodes[0].runtime.ports.store, ""))
        assert "diagnosis" not in everything
        assert b"diagnosis".hex() not in everything
        with pytest.raises(Unsupported, match="no order"):
            by_text.range()
        with acting_as(Principal("user", "eve")):
            for refused in (
                cache.get,
                by_text.get,
                count.get,
                count.add,
                count.delete,
                lambda key: notes.get_many([key]),
                lambda key: notes.put_many({key: ""}),
                lambda key: notes.put(key, "", ttl_s=1),
            ):
                with pytest.raises(PermissionDenied):
                    await refused("of a")


@virtual
async def test_a_counter_is_exact_and_stays_small() -> None:
    async with Cluster(app, nodes=1) as cluster:
        await asyncio.gather(*(views.add("a") for _ in range(1500)))
        await within(lambda txn: [txn.add(views, "a", -1) for _ in range(500)])
        await views.add("a/#", 2**100)
        assert [await views.get(key) for key in ("a", "a/#", "b")] == [1000, 2**100, 0]
        assert len(await stored(cluster, "map/")) <= 33
        assert [each async for each in views.scan()] == [("a", 1000), ("a/#", 2**100)]
        assert [key async for key, _ in views.scan("a/")] == ["a/#"]
        with pytest.raises(InvalidArgument, match="is a counter"):
            await put_entry(cluster.nodes[0].runtime, "views", "a", '"5"')
        await delete_entry(cluster.nodes[0].runtime, "views", "a")
        assert await views.get("a") == 0
        assert len(await stored(cluster, "map/")) == 1


@pytest.mark.parametrize("limit", [{"max_entries": 2}, {"max_bytes": 40}])
@virtual
async def test_a_cache_is_bounded_and_a_watch_refreshes_it(limit: Any) -> None:
    cache = numbers.cache(max_staleness_s=3600, **limit)
    async with Cluster(app, nodes=1) as cluster:
        for value in (None, 1, 2, None):
            await (numbers.delete("a") if value is None else numbers.put("a", value))
            await asyncio.sleep(0.01)
            assert await cache.get("a") == value
        counts = cluster.nodes[0].runtime.bindings[Catalog].upkeep.counts
        counts.clear()
        for key in "abacab":
            await cache.get(key)
        assert counts == {("numbers", "cache_hit"): 3, ("numbers", "cache_miss"): 3}


@virtual
async def test_a_cache_follows_changes_after_the_cluster_has_changed() -> None:
    cache = numbers.cache(max_staleness_s=3600)
    async with Cluster(app, nodes=1) as cluster:
        for value in (1, 2, 3):
            await numbers.put("a", value)
            await asyncio.sleep(0.01)
            assert await cache.get("a") == value
            await cluster.add()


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
            views.add("a", fence=lease),
        ):
            with pytest.raises(Fenced):
                await write


@virtual
async def test_bad_input_is_explained() -> None:
    club = App("club")
    lists, texts = club.map("lists", list[int]), club.map("texts", str)
    lists.index("whole", lambda value: value)
    texts.multi_index("letters", lambda value: value)
    for declare, words in (
        (lambda: lists.index("whole", len), "twice"),
        (lambda: lists.index("next", len, version="2/"), "whole number"),
        (lambda: lists.index("field", "email"), "plain function"),
        (lambda: lists.cache(max_staleness_s=math.inf), "max_staleness_s"),
        (lambda: club.counter("lists"), "twice"),
    ):
        with pytest.raises(InvalidConfiguration, match=words):
            declare()
    count = club.counter("count")
    async with Cluster(club, nodes=1):
        for call, words in (
            *((texts.put("a", "", ttl_s=bad), "ttl_s must") for bad in (0, -1, math.nan, 1e99, "5", True)),
            (lists.put("a", [1]), "use multi_index"),
            (texts.put("a", "abc"), "must return a collection"),
            (texts.get_many("abc"), "list of keys"),
            (texts.put_many([("a", "b")]), "takes a dict"),
            (count.add("a", 0.5), "whole numbers"),
        ):
            with pytest.raises(InvalidArgument, match=words):
                await call
        with pytest.raises(NotRunning, match="too late"):
            await texts.index("late", len).get(1)


@virtual
async def test_an_entry_with_more_terms_than_a_commit_holds_can_still_expire() -> None:
    async with Cluster(app, nodes=1) as cluster:
        for count in (100, 200):
            await users.put("a", User(None, 0, tuple(map(str, range(count)))), ttl_s=1)
        await asyncio.sleep(3)
        assert await stored(cluster, "map/") == await keys(by_tag.range()) == []
        assert await stored(cluster, "derived/") == []


@virtual
async def test_renewing_an_entry_leaves_few_timers_and_expires_it_on_time() -> None:
    key = "é" * 500
    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        for _ in range(60):
            await asyncio.gather(numbers.put(key, 1, ttl_s=40), numbers.delete(key))
            await numbers.put(key, 1, ttl_s=40)
            await asyncio.sleep(1)
            assert len(await stored(cluster, "derived/")) <= 5
        await asyncio.sleep(38.9)
        assert await stored(cluster, "map/")
        await asyncio.sleep(1.2)
        assert await stored(cluster, "map/") == await stored(cluster, "derived/") == []


@virtual
async def test_a_new_version_of_a_view_keeps_the_index_of_its_map() -> None:
    def program(version: int) -> tuple[App, Any, Any]:
        club = App("club")
        scores, events = club.map("scores", int), club.topic("events", int, key=str)
        club.view(events, into=scores, initial=0, fold=lambda _, n: 1000 * version + n, version=version)
        return club, events, scores.index("score", lambda score: score)

    club, events, _ = program(1)
    async with Cluster(club, nodes=1) as cluster:
        await events.publish_many(range(80))
        await asyncio.sleep(30)
        cluster.app, _, by_score = program(2)
        await cluster.add()
        await cluster.kill(0)
        await asyncio.sleep(60)
        assert [item.value async for item in by_score.range()] == list(range(2000, 2080))
