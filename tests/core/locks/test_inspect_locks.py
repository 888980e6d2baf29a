"""Who waits for whom, and who waits for ever."""

import asyncio

import pytest
from coordination_place import Place, app, in_memory, on, start, until

from coterie._core.locks.inspection import LockQueueState, deadlocks
from coterie._core.locks.lock_machine import LockRequest, Mode, Queued
from coterie._ops.admin.locks import release_lock
from coterie.errors import InvalidArgument, NotFound


def queue(name: str, *owners: str, permits: int = 1, shared: str = "") -> LockQueueState:
    return LockQueueState(
        "lock",
        name,
        tuple(
            Queued(
                f"{name}{n}",
                n + 1,
                LockRequest(
                    node="n",
                    owner=owner,
                    task=owner,
                    permits=permits,
                    mode=Mode.SHARED if owner in shared else Mode.EXCLUSIVE,
                ),
            )
            for n, owner in enumerate(owners)
        ),
    )


@pytest.mark.parametrize(
    ("queues", "cycles"),
    [
        ([queue("x", "a", "b"), queue("y", "b", "a")], ["ab"]),
        ([queue("x", "a", "b"), queue("y", "a", "b")], []),
        ([queue("x", "a", "b"), queue("y", "b", "c"), queue("z", "c", "a")], ["abc"]),
        # d waits for the cycle, and is no part of it.
        ([queue("x", "a", "b", "d"), queue("y", "b", "a")], ["ab"]),
        # A semaphore with a place that will be free is no trap; one held by the stuck is.
        ([queue("s", "a", "c", "b", permits=2), queue("y", "b", "a")], []),
        ([queue("s", "a", "a", "b", permits=2), queue("y", "b", "a")], ["ab"]),
        # A waiter is in the way as well as a holder.
        ([queue("x", "a", "b", "c"), queue("y", "c", "b")], ["bc"]),
        # Readers do not wait for readers.
        ([queue("x", "a", "b", shared="ab"), queue("y", "b", "a")], []),
        # Two cycles apart.
        (
            [queue("x", "a", "b"), queue("y", "b", "a"), queue("v", "c", "d"), queue("w", "d", "c")],
            ["ab", "cd"],
        ),
    ],
)
def test_deadlock_detection_finds_cycles_and_nothing_else(
    queues: list[LockQueueState], cycles: list[str]
) -> None:
    found = [
        "".join(sorted(waiting.request.owner for waiting, _ in each.cycle)) for each in deadlocks(queues)
    ]
    assert found == cycles


def test_a_deadlock_is_described_in_a_sentence() -> None:
    (found,) = deadlocks([queue("x", "a", "b"), queue("y", "b", "a")])
    assert str(found) == (
        "a on n waits for the lock 'y', held by b on n, which waits for the lock 'x', held by a on n"
    )


@in_memory
async def test_a_real_deadlock_is_seen_and_ends_by_the_deadline(place: Place) -> None:
    a, b = await place.node("a"), await place.node("b")
    both = asyncio.Event()

    async def grab(first: str, second: str) -> None:
        async with app.lock(first):
            await both.wait()
            async with app.lock(second, wait_s=60):
                pass

    tasks = [
        start(a, lambda: grab("x", "y"), name="first"),
        start(b, lambda: grab("y", "x"), name="second"),
    ]
    await place.until_queued(2)
    assert (await place.locks()).deadlocks == []
    both.set()

    async def stuck() -> bool:
        return bool((await place.locks()).deadlocks)

    await until(stuck)
    (found,) = (await place.locks()).deadlocks
    assert "first on a waits for the lock 'y', held by second on b" in found
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@in_memory
async def test_a_lock_can_be_force_released(place: Place) -> None:
    a, b = await place.node("a"), await place.node("b")
    async with on(a):
        lease = await app.lock("x/y").acquire()
    waiting = start(b, app.lock("x/y").acquire, name="waiter")
    await until(lambda: "watch" in place.flaky["b"].calls)
    (found,) = (await place.locks()).locks
    assert (found.kind, found.name, [each.node for each in found.holders]) == ("lock", "x/y", ["a"])
    assert [(each.task, each.waits_for) for each in found.waiters] == [("waiter", [lease.token])]
    (taken,) = await release_lock(await place.operator(), "x/y")
    assert taken.token == lease.token
    next_lease = await waiting
    await asyncio.wait_for(lease.wait_lost(), 300)
    assert "by force" in lease.reason
    await release_lock(await place.operator(), "x/y", token=next_lease.token)
    await asyncio.wait_for(next_lease.wait_lost(), 300)


@in_memory
async def test_force_releasing_a_lock_that_is_not_held_is_refused(place: Place) -> None:
    with pytest.raises(NotFound, match="the lock 'x' is not held"):
        await release_lock(await place.operator(), "x")
    with pytest.raises(InvalidArgument, match="the kind must be one of"):
        await release_lock(await place.operator(), "x", kind="look")
    async with on(await place.node()), app.lock("x"):
        with pytest.raises(NotFound, match="currently held: lock x"):
            await release_lock(await place.operator(), "y")
        with pytest.raises(NotFound, match="token 99"):
            await release_lock(await place.operator(), "x", token=99)
