"""The base of ZooKeeper, Consul and Spanner keeps the port's promises, also when answers are lost."""

import asyncio
import random
from collections import defaultdict
from contextlib import suppress
from functools import partial

import pytest
from lab.conformance import Check, StoreFixture, StoreSuite, run_check
from record_server import Site, running
from virtual import simulate, virtual

from coterie._core.ports.store import Check as Expect
from coterie._core.ports.store import Commit, Fence, KeyRange, Put, Store
from coterie.engines.records import StoredRecord
from coterie.errors import CorruptData, CoterieError, LeaseLost, Outcome, Unavailable

pytestmark = pytest.mark.ci


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.mark.nightly
@pytest.mark.parametrize("ranges", [False, True], ids=["stamps", "ranges"])
@pytest.mark.parametrize("check", StoreSuite().checks(), ids=lambda check: check.name)
@virtual
async def test_the_record_store_passes_the_conformance_suite(
    check: Check[StoreFixture], ranges: bool
) -> None:
    kept = await run_check(check, lambda: running(Site(checks_ranges=ranges)))
    assert kept == (check.name != "several_keys_are_refused")


async def take_seats(seed: int) -> None:
    """Clients append to a list: each reads it all, and adds an entry with its length, under a fence."""
    told: dict[Outcome | None, set[str]] = defaultdict(set)
    tokens = iter(range(10**6))

    async def take(store: Store, name: str) -> None:
        for number in range(25):
            key = f"app/map/seats/{name}-{number}"
            try:
                page, token = await store.scan("app/map/seats/"), next(tokens) // 5
                checks = tuple(Expect(each.key, each.version) for each in page.entries)
                read = (KeyRange("app/map/seats/", "", len(checks), page.revision),)
                put = Put(key, b"%d %d" % (len(checks), token))
                await store.commit(Commit((put,), (), checks, (Fence("lock", token),), read))
                told[None].add(key)
            except CoterieError as error:
                told[error.outcome].add(key)
            await asyncio.sleep(site.chance.uniform(0, 0.05))

    async with running(Site(chance=random.Random(seed))) as site:
        clients, site.losses = [await site.connect() for _ in range(4)], 0.2
        await asyncio.gather(*(take(each, str(at)) for at, each in enumerate(clients)))
        await asyncio.sleep(5)
        entries = sorted((await site.store.scan("")).entries, key=lambda each: each.version)
    seats, fenced = zip(*(map(int, each.value.split()) for each in entries), strict=True)
    assert told[None] <= {each.key for each in entries} <= told[None] | told[Outcome.UNKNOWN]
    assert list(seats) == list(range(len(seats)))
    assert list(fenced) == sorted(fenced)


@pytest.mark.parametrize("seed", range(20))
def test_outcomes_ranges_and_fences_hold_while_answers_are_lost(seed: int) -> None:
    simulate(partial(take_seats, seed), seed)


async def hold_a_lease(site: Site, store: Store, key: str, ttl_s: float) -> None:
    renewed = now()
    with suppress(Unavailable):
        lease = await store.grant(ttl_s)
        await store.commit(Commit((Put(key, b"", lease),)))
        for _ in range(3):
            await asyncio.sleep(site.chance.uniform(0, 1.5 * ttl_s))
            began = now()
            with suppress(Unavailable, LeaseLost):
                await store.renew(lease)
                renewed = began
        while b"k" + key.encode() in site.records:
            await asyncio.sleep(0.1)
        assert ttl_s <= now() - renewed < 4.5 * ttl_s + 45


@pytest.mark.parametrize("seed", range(10))
@virtual
async def test_leases_expire_but_never_early_while_responses_are_lost(seed: int) -> None:
    async with running(Site(chance=random.Random(seed))) as site:
        clients, site.losses = [await site.connect() for _ in range(3)], 0.2
        times_s = [1, 3, 10, 65] * 3
        await asyncio.gather(*(hold_a_lease(site, clients[n % 3], str(n), s) for n, s in enumerate(times_s)))
        await asyncio.sleep(120)
        assert set(site.records) <= {b"v", b"t", b"s"}, "nothing of a lease is left behind"


@virtual
async def test_an_outage_ends_no_lease() -> None:
    async with running(Site()) as site:
        lease = await site.store.grant(10)
        await asyncio.sleep(3)
        site.is_down = True
        await asyncio.sleep(100)
        site.is_down = False
        await asyncio.sleep(4)
        await site.store.renew(lease)


@pytest.mark.parametrize(("ttl_s", "lives_s"), [(300, 41), (60, 41), (30, 13)])
@virtual
async def test_a_lease_expires_although_no_client_outlives_it(ttl_s: int, lives_s: int) -> None:
    async with running(Site()) as site:
        began = now()
        await site.store.commit(Commit((Put("key", b"", await site.store.grant(ttl_s)),)))
        while await site.store.get("key") and now() - began < 1000:
            await asyncio.sleep(lives_s)
            await site.reopen()
        assert ttl_s <= now() - began < ttl_s + 100


@virtual
async def test_a_partly_revoked_lease_is_not_reported_as_not_applied() -> None:
    async with running(Site()) as site:
        lease = await site.store.grant(10)
        revoking = asyncio.create_task(site.store.revoke(lease))
        while b"a%d" % lease in site.records:
            await asyncio.sleep(0.0001)
        site.is_down = True
        with pytest.raises(Unavailable) as caught:
            await revoking
        assert caught.value.outcome is Outcome.UNKNOWN


@virtual
async def test_idle_clients_send_few_requests_and_only_one_expires_a_lease() -> None:
    async with running(Site()) as site:
        for _ in range(29):
            await site.connect()
        await site.store.commit(Commit((Put("key", b"", await site.store.grant(10)),)))
        site.requests = 0
        await asyncio.sleep(100)
        assert await site.store.get("key") is None
        assert site.requests / 100 / 30 < 0.8


@virtual
async def test_data_of_another_format_is_refused() -> None:
    with pytest.raises(CorruptData, match="format"):
        async with running(Site(records={b"v": StoredRecord(b"v", b"2", 1, 0)})):
            pass
