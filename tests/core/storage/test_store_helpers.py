"""What the blocks share for their work with the Store: leases, repeats after a conflict, reads."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from coterie._core.cluster.leases import StoreLease
from coterie._core.engines.memory.store import MemoryStore
from coterie._core.ports.bindings import Bindings
from coterie._core.ports.context import CURRENT, Call
from coterie._core.ports.store import ChangeBatch, Commit, Put
from coterie._core.storage.contention import Attempts
from coterie._core.storage.reading import follow, read_all
from coterie._core.storage.retention import Retention
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import DeadlineExceeded, LeaseLost, Outcome


class SetClock(SystemClock):
    """A clock that goes on when it is told to."""

    now_s: float

    def boottime(self) -> float:
        return self.now_s


@pytest.fixture
async def store() -> AsyncIterator[MemoryStore]:
    store = MemoryStore(clock=SystemClock())
    yield store
    await store.close()


async def test_a_node_stops_relying_on_a_lease_before_the_engine_can_expire_it(store: MemoryStore) -> None:
    clock = SetClock()
    clock.now_s = 100.0

    class Slow:
        guarantees = store.guarantees

        async def grant(self, ttl_s: float) -> int:
            clock.now_s += 0.5
            return await store.grant(ttl_s)

        async def renew(self, lease: int) -> None:
            clock.now_s += 0.5
            await store.renew(lease)

        revoke: Callable[[int], Any] = store.revoke

    lease = await StoreLease.grant(Slow(), clock, 3.0)  # type: ignore[arg-type]
    assert lease.renewal_in_s == pytest.approx(0.5), "it counts from before the engine was asked"
    clock.now_s = 102.74
    assert lease.valid
    clock.now_s = 102.75
    assert not lease.valid
    assert lease.renewal_in_s == 0
    await lease.renew()
    assert lease.valid_for_s == pytest.approx(2.25)
    await lease.revoke()
    with pytest.raises(LeaseLost):
        await lease.renew()
    assert lease.valid_for_s == pytest.approx(1.75), "a renewal that failed gives no time"


async def test_attempts_after_conflicts_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Attempts, "MAX", 4)
    assert [failed async for failed in Attempts(SystemEntropy())] == [0, 1, 2, 3]


async def test_there_is_no_attempt_beyond_the_deadline_of_the_call() -> None:
    token = CURRENT.set(Call("node", Bindings(), asyncio.get_running_loop().time() - 1))
    attempts = Attempts(SystemEntropy())
    assert await anext(attempts) == 0
    with pytest.raises(DeadlineExceeded) as caught:
        await anext(attempts)
    CURRENT.reset(token)
    assert caught.value.outcome is Outcome.NOT_APPLIED


async def test_all_entries_are_read_over_any_number_of_pages(store: MemoryStore) -> None:
    assert await read_all(store, "a/") == []
    keys = [f"a/{number:04}" for number in range(2500)]
    for first in range(0, len(keys), 100):
        await store.commit(Commit(tuple(Put(key, b"") for key in keys[first : first + 100])))
    await store.commit(Commit((Put("b/", b""),)))
    assert [entry.key for entry in await read_all(store, "a/")] == keys


async def test_follow_delivers_the_changes_under_a_prefix(store: MemoryStore) -> None:
    seen: list[ChangeBatch] = []
    changed = asyncio.Event()

    def apply(batch: ChangeBatch) -> None:
        seen.append(batch)
        changed.set()

    following = asyncio.create_task(follow(store, "a/", apply))
    await changed.wait()
    changed.clear()
    await store.commit(Commit((Put("a/1", b"x"),)))
    await changed.wait()
    following.cancel()
    with pytest.raises(asyncio.CancelledError):
        await following
    assert [[change.key for change in batch.changes] for batch in seen] == [[], ["a/1"]]


async def test_retention_spreads_many_entries_over_several_leases(store: MemoryStore) -> None:
    retention = Retention(store, 3600)
    assert len({await retention.lease() for _ in range(25_000)}) == 3
