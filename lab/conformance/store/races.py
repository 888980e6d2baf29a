"""Checks for stale caches in a client, and for races between a client's reads and its writes.

These checks are for engines that make fences, ranges or leases out of several requests.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from itertools import product

from coterie._core.ports.store import ABSENT, Check, Commit, Fence, KeyRange, Put, Store
from coterie.errors import Conflict, CoterieError, Fenced, LeaseLost

from ..suite import check, expect, expect_equal, raises
from .fixture import StoreFixture, contents, lease_ttl_s, multi_key, put

_LEADS = (0, 1, -1, 2, -2, 0, 3, -3, 5, -5)
"""The head starts that the first call of a race gets, in round trips. A negative one delays the call."""
_PREFIXES = ("", "app/map/seats/")
"""A short and a long key prefix, since an engine may implement range checks differently for each."""


async def _race(
    store: Store, lead: int, *calls: Awaitable[object], refusal: type[CoterieError] | None = None
) -> list[bool]:
    """Run calls concurrently, and return for each whether it succeeded instead of raising `refusal`.

    The first call starts `lead` round trips ahead of the others.
    """
    refusals = () if refusal is None else (refusal,)

    async def run(call: Awaitable[object], behind: int) -> bool:
        for _ in range(behind):
            await store.get("pause")
            await asyncio.sleep(0)
        with suppress(*refusals):
            await call
            return True
        return False

    return await asyncio.gather(*(run(call, lead if index else -lead) for index, call in enumerate(calls)))


@check
async def a_check_sees_that_another_client_remade_the_key(fixture: StoreFixture) -> None:
    """A version is stale after another client has deleted the key and put the same value again."""
    store = fixture.store
    other = await fixture.connect()
    version = await put(store, "key", b"1", expect=ABSENT)
    await other.commit(Commit((), ("key",)))
    await put(other, "key", b"1")
    with raises(Conflict, what="a check of the version before the delete"):
        await put(store, "key", b"2", expect=version)


@check
async def one_client_deletes_a_version(fixture: StoreFixture) -> None:
    """Of clients that check the same version and delete the key, exactly one succeeds."""
    store = fixture.store
    other = await fixture.connect()
    for lead in _LEADS:
        take = Commit((), ("key",), (Check("key", await put(store, "key")),))
        taken = await _race(store, lead, store.commit(take), other.commit(take), refusal=Conflict)
        expect_equal(sum(taken), 1, "the number of commits that deleted the version")


@check
async def commits_without_checks_never_conflict(fixture: StoreFixture) -> None:
    """A put or delete without a check succeeds, even while others create and delete its key."""
    store = fixture.store
    other = await fixture.connect()
    for number, lead in enumerate(_LEADS):
        key = f"key-{number}"
        await _race(store, lead, put(store, key), put(other, key))
        await _race(store, lead, put(store, key), other.commit(Commit((), (key,))))


@check
async def an_absent_key_stays_so_until_the_write(fixture: StoreFixture) -> None:
    """Of two clients that each create a key if that of the other is absent, exactly one succeeds."""
    store = fixture.store
    other = await fixture.connect()
    for number, lead in enumerate(_LEADS):
        ours = f"{number}/ours"
        theirs = f"{number}/theirs"
        first = store.commit(Commit((Put(ours, b""),), (), (Check(theirs, ABSENT),)))
        second = other.commit(Commit((Put(theirs, b""),), (), (Check(ours, ABSENT),)))
        created = await _race(store, lead, first, second, refusal=Conflict)
        expect_equal(sum(created), 1, "the number of commits that found the other key absent")


@check
async def one_client_fills_an_empty_range(fixture: StoreFixture) -> None:
    """Of clients that find a range empty and each add a key to it, exactly one succeeds."""
    store = fixture.store
    clients = [store, await fixture.connect(), await fixture.connect()]
    for number, (start, lead) in enumerate(product(_PREFIXES, _LEADS)):
        prefix = f"{start}{number}/"
        empty = (KeyRange(prefix, "", 0, (await store.scan(prefix)).revision),)
        claims = [
            client.commit(Commit((Put(f"{prefix}{index}", b""),), ranges=empty))
            for index, client in enumerate(clients)
        ]
        await _race(store, lead, *claims, refusal=Conflict)
        expect_equal(len(await contents(store, prefix)), 1, "the number of keys in the range")


@check(when=multi_key)
async def a_range_sees_puts_that_check_nothing(fixture: StoreFixture) -> None:
    """A commit that needs an empty range conflicts with an unchecked put there, even of a re-created key."""
    store = fixture.store
    other = await fixture.connect()
    for number, (remade, start, lead) in enumerate(product((False, True), _PREFIXES, _LEADS)):
        prefix = f"{start}{number}/"
        if remade:
            await put(other, f"{prefix}key")
            await store.commit(Commit((), (f"{prefix}key",)))
        empty = (KeyRange(prefix, "", 0, (await store.scan(prefix)).revision),)
        careful = store.commit(Commit((Put("last", b"range"),), ranges=empty))
        blind = other.commit(Commit((Put("last", b"put"), Put(f"{prefix}key", b""))))
        _, applied = await _race(store, lead, careful, blind, refusal=Conflict)
        expect(applied, "a commit without checks was refused")
        expect_equal(await contents(store, "last"), {"last": b"put"}, "what the later commit wrote")


@check
async def a_fence_refuses_the_client_that_held_it(fixture: StoreFixture) -> None:
    """A client whose token was good is `Fenced` as soon as another client has committed a greater one."""
    store = fixture.store
    other = await fixture.connect()
    for token in (5, 6):
        name = f"lock-{token}"
        for _ in range(2):
            await store.commit(Commit((Put("key", b"old"),), fences=(Fence(name, 5),)))
        await other.commit(Commit(fences=(Fence(name, 7),)))
        with raises(Fenced, what=f"token {token} after token 7 of another client"):
            await store.commit(Commit((Put("key", b"late"),), fences=(Fence(name, token),)))


@check
async def the_greater_token_wins_a_race(fixture: StoreFixture) -> None:
    """Of two commits under one fence, that with the smaller token comes first or is `Fenced`."""
    store = fixture.store
    other = await fixture.connect()
    # The smaller token is the fence's first, or the one that it has, or greater than that.
    for number, (known, lead) in enumerate(product((0, 2, 1), _LEADS)):
        name = f"lock-{number}"
        if known:
            await store.commit(Commit(fences=(Fence(name, known),)))
        old = Commit((Put("key", b"2"),), fences=(Fence(name, 2),))
        new = Commit((Put("key", b"3"),), fences=(Fence(name, 3),))
        await _race(store, lead, store.commit(old), other.commit(new), refusal=Fenced)
        expect_equal(await contents(store), {"key": b"3"}, "what the later commit wrote")
        with raises(Fenced, what="the smaller token after the race"):
            await store.commit(old)


@check
async def no_put_outlives_its_lease(fixture: StoreFixture) -> None:
    """A put that races with the end of its lease raises `LeaseLost`, or its entry is deleted."""
    store = fixture.store
    other = await fixture.connect()
    for lead in _LEADS:
        lease = await store.grant(60)
        await put(store, "early", lease=lease)
        await _race(store, lead, put(store, "late", lease=lease), other.revoke(lease), refusal=LeaseLost)
        expect_equal(await contents(store), {}, "what is left of a revoked lease")


@check
async def an_ending_lease_spares_a_rewritten_key(fixture: StoreFixture) -> None:
    """A key that is put with another lease, or with none, stays even if its old lease is just ending."""
    store = fixture.store
    other = await fixture.connect()
    for new, lead in product((0, await store.grant(60)), _LEADS):
        old = await store.grant(60)
        await put(store, "key", b"old", lease=old)
        await _race(store, lead, put(store, "key", b"new", lease=new), other.revoke(old))
        expect_equal(await contents(store), {"key": b"new"}, "the store")


@check
async def a_renewal_revives_no_lease(fixture: StoreFixture) -> None:
    """A lease that is revoked while it is being renewed has ended."""
    store = fixture.store
    other = await fixture.connect()
    for lead in _LEADS:
        lease = await store.grant(60)
        await _race(store, lead, store.renew(lease), other.revoke(lease), refusal=LeaseLost)
        with raises(LeaseLost, what="renewing a revoked lease"):
            await store.renew(lease)


@check
async def a_late_renewal_counts_or_is_refused(fixture: StoreFixture) -> None:
    """A renewal at about the end of a lease raises `LeaseLost`, or gives the lease its full time."""
    store = fixture.store
    other = await fixture.connect()
    ttl_s = lease_ttl_s(store)
    loop = asyncio.get_running_loop()

    async def renew_late(key: str, late_s: float) -> None:
        with suppress(LeaseLost):
            lease = await store.grant(ttl_s)
            due = loop.time() + ttl_s
            await put(store, key, lease=lease)
            await asyncio.sleep(due + late_s - loop.time())
            renewed = loop.time()
            await other.renew(lease)
            await asyncio.sleep(ttl_s / 3)
            entry = await store.get(key)
            age_s = loop.time() - renewed
            expect(entry or age_s > 0.9 * ttl_s, f"a lease of {ttl_s} s ended {age_s:.3f} s after a renewal")

    # An engine notices the end some time after it is due, so the renewals are spread over that time.
    await asyncio.gather(*(renew_late(f"key-{step}", step * 0.015) for step in range(-3, 27)))
