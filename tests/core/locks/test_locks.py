"""Locks: one holder, in the order of asking, fenced, lost truthfully, and left behind by nobody."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import msgspec
import pytest
from coordination_place import LEASE_S, Place, app, in_memory, numbers, on, start, until
from virtual import virtual

from coterie import App, CoterieError, Lease, deadline
from coterie._core.ports.guarantees import Consistency
from coterie._core.ports.store import Commit, Fence
from coterie._ops.admin.locks import release_lock
from coterie.errors import (
    DeadlineExceeded,
    Fenced,
    InvalidArgument,
    LeaseLost,
    NotRunning,
    Outcome,
    Overloaded,
    Unavailable,
    Unsupported,
)
from coterie.testing import Cluster

lock = app.lock("x")


@in_memory
async def test_acquiring_and_releasing_a_free_lock_cost_one_commit_each(place: Place) -> None:
    async with on(await place.node()):
        async with lock:
            pass
        flaky = place.flaky["a"]
        flaky.calls.clear()
        async with lock as lease:
            assert isinstance(lease, Lease)
            assert not lease.lost
        assert flaky.calls == ["commit", "commit"]
        assert lease.lost
        assert await place.left_behind() == []


@in_memory
async def test_tokens_rise_with_each_holder(place: Place) -> None:
    tokens = []
    for name in ("a", "b", "a", "c"):
        async with on(await place.node(name)), lock as lease:
            tokens.append(lease.token)
    assert tokens == sorted(set(tokens))


@in_memory
async def test_many_nodes_take_turns_in_the_order_of_asking(place: Place) -> None:
    order: list[int] = []
    inside = 0

    async def work(number: int) -> None:
        nonlocal inside
        async with lock:
            inside += 1
            assert inside == 1
            order.append(number)
            await asyncio.sleep(0.001)
            inside -= 1

    nodes = [await place.node(name) for name in "abcd"]
    tasks = []
    async with on(nodes[0]), lock:
        for number in range(12):
            tasks.append(start(nodes[number % 4], lambda number=number: work(number)))
            await place.until_queued(number + 2)
    await asyncio.gather(*tasks)
    assert order == list(range(12))


@in_memory
async def test_a_newcomer_does_not_overtake_who_waits(place: Place) -> None:
    a, b = await place.node("a"), await place.node("b")
    order = []

    async def take(name: str) -> None:
        async with lock:
            order.append(name)

    async with on(a), lock:
        first = start(b, lambda: take("waited"))
        await place.until_queued(2)
    # The holder is gone; whoever comes now finds the waiter before it.
    second = start(a, lambda: take("came later"))
    await asyncio.gather(first, second)
    assert order == ["waited", "came later"]


@pytest.mark.ci
@in_memory
async def test_waiters_watch_and_do_not_poll(place: Place) -> None:
    a, b = await place.node("a", lease_s=60.0), await place.node("b", lease_s=60.0)
    async with on(a), lock:
        waiting = start(b, lock.acquire)
        await until(lambda: "watch" in place.flaky["b"].calls)
        place.flaky["b"].calls.clear()
        await asyncio.sleep(0.1)
        assert place.flaky["b"].calls == []
    await waiting
    assert place.flaky["b"].calls == ["scan"]


@in_memory
async def test_a_release_wakes_one_waiter_only(place: Place) -> None:
    nodes = [await place.node(name, lease_s=60.0) for name in "abcde"]
    async with on(nodes[0]):
        lease = await lock.acquire()
        waiting = []
        for number, node in enumerate(nodes[1:]):
            waiting.append(start(node, lock.acquire))
            await place.until_queued(number + 2)
        await until(lambda: all("watch" in place.flaky[name].calls for name in "bcde"))
        for flaky in place.flaky.values():
            flaky.calls.clear()
        await lock.release(lease)
        await waiting[0]
        assert [name for name, flaky in place.flaky.items() if flaky.calls] == ["a", "b"]
    for task in waiting[1:]:
        task.cancel()
    await asyncio.gather(*waiting[1:], return_exceptions=True)


@in_memory
async def test_many_waiters_enqueue_a_few_at_a_time_and_share_scans(place: Place) -> None:
    node, served = await place.node(lease_s=60.0), list[int]()
    flaky = place.flaky["a"]

    async def work() -> None:
        async with lock as lease:
            served.append(lease.token)

    async with on(node), lock:
        flaky.calls.clear()
        flaky.stalled = {"commit", "scan"}  # As on a server, which takes its time.
        crowd = [start(node, work) for _ in range(100)]
        await asyncio.sleep(0.1)
        assert flaky.calls.count("commit") < 20
        flaky.stalled = {"scan"}
        await asyncio.sleep(0.1)
        flaky.stalled = set()
        await asyncio.sleep(0.1)
        assert flaky.calls.count("watch") == 1
        assert flaky.calls.count("scan") < 20
    await asyncio.gather(*crowd)
    assert served == sorted(set(served))
    assert len(served) == 100


@in_memory
async def test_a_long_queue_keeps_its_order_across_nodes_while_waiters_give_up(place: Place) -> None:
    nodes = [await place.node(name, lease_s=60.0) for name in "ab"]
    served: list[int] = []

    async def work(number: int) -> None:
        async with lock:
            served.append(number)
            await asyncio.sleep(0.05 if number % 7 == 0 else 0.001)
            assert served[-1] == number

    tasks = []
    async with on(nodes[0]), lock:
        for number in range(40):
            tasks.append(start(nodes[number % 5 // 3], lambda number=number: work(number)))
            await place.until_queued(number + 2)
        for task in tasks[::4]:
            task.cancel()
        await place.until_queued(31)
    await asyncio.gather(*(task for number, task in enumerate(tasks) if number % 4))
    assert served == [number for number in range(40) if number % 4]


@in_memory
async def test_forced_releases_take_effect_at_once_in_a_long_queue_of_one_node(place: Place) -> None:
    node = await place.node(lease_s=60.0)
    async with on(node):
        lease = await lock.acquire()
        waiting = []
        for number in range(20):
            waiting.append(start(node, lock.acquire))
            await place.until_queued(number + 2)
        removed = (await place.locks()).locks[0].waiters[-2]
        await release_lock(await place.operator(), "x", token=removed.token)
        await lock.release(lease)
        for task in waiting[:-2]:
            await asyncio.wait_for(task, 5)
            await release_lock(await place.operator(), "x")
        with pytest.raises(LeaseLost, match="released by force"):
            await asyncio.wait_for(waiting[-2], 5)
        await lock.release(await asyncio.wait_for(waiting[-1], 5))


@in_memory
async def test_all_waiters_fail_together_in_an_outage(place: Place) -> None:
    node = await place.node(lease_s=60.0)
    async with on(node), lock:
        pass  # The node has its lease now.
    flaky = place.flaky["a"]
    flaky.calls.clear()
    flaky.stalled, flaky.cut = {"commit"}, True
    crowd = asyncio.gather(*(start(node, lock.acquire) for _ in range(100)), return_exceptions=True)
    await asyncio.sleep(0.1)
    flaky.stalled = set()
    assert {type(each) for each in await crowd} == {Unavailable}
    assert flaky.calls.count("commit") < 20  # On a server, each would wait for its own timeout.


@in_memory
async def test_a_holder_cannot_wait_for_its_own_lock(place: Place) -> None:
    async with on(await place.node()):
        async with lock:
            with pytest.raises(InvalidArgument, match="wait for itself"):
                async with lock:
                    pass
        async with lock:
            pass
        both = app.read_write_lock("both")
        async with both.read:
            with pytest.raises(InvalidArgument, match="wait for itself"):
                async with both.write:
                    pass


@pytest.mark.parametrize(
    ("impatient", "patient"),
    [
        (app.lock("x", wait_s=0), lock),
        (app.read_write_lock("x", wait_s=0).write, app.read_write_lock("x").write),
    ],
)
@in_memory
async def test_a_zero_wait_acquires_only_a_free_lock(place: Place, impatient: Any, patient: Any) -> None:
    async with on(await place.node()), impatient:
        with pytest.raises(DeadlineExceeded, match="timed out waiting for") as caught:
            await start(await place.node("b"), impatient.acquire)
        assert caught.value.outcome is Outcome.NOT_APPLIED
    async with on(await place.node("c")), patient:  # The refused request has left the queue.
        pass


@in_memory
async def test_waits_are_bounded_and_leave_nothing_behind(place: Place) -> None:
    async def hurried() -> None:
        with deadline(0.05):
            await lock.acquire()

    node = await place.node()
    async with on(node):
        async with lock:
            other = start(await place.node("b"), app.lock("x", wait_s=0.05).acquire)
            with pytest.raises(DeadlineExceeded, match=r"timed out waiting for .*lock 'x'") as caught:
                await other
            assert caught.value.outcome is Outcome.NOT_APPLIED
            await place.until_queued(1)
            with pytest.raises(DeadlineExceeded):
                await start(node, hurried)
            given_up = start(await place.node("c"), lock.acquire)
            await place.until_queued(2)
            given_up.cancel()
            await place.until_queued(1)
        async with lock:
            pass


@pytest.fixture
def room_for_two(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie._core.locks.queueing.MAX_WAITING", 2)


@pytest.mark.usefixtures("room_for_two")
@in_memory
async def test_the_number_of_waiters_is_limited(place: Place) -> None:
    async with on(await place.node()) as node, lock:
        waiting = start(node, lock.acquire)
        await place.until_queued(2)
        with pytest.raises(Overloaded, match="more than 2"):
            await start(node, lock.acquire)
        waiting.cancel()


@pytest.mark.usefixtures("room_for_two")
@in_memory
async def test_a_waiter_is_not_rejected_because_of_later_requests(place: Place) -> None:
    a, b, *late = [await place.node(name, lease_s=60.0) for name in "abcde"]
    async with on(a):
        lease = await lock.acquire()
        waiting = start(b, lock.acquire)
        await until(lambda: "watch" in place.flaky["b"].calls)
        for node in late:  # They enter, and are not turned away yet.
            place.flaky[node.name].stalled = {"scan"}
        entering = [start(node, lock.acquire) for node in late]
        await place.until_queued(5)
        await lock.release(lease)
        assert not (await waiting).lost
    for task in entering:
        task.cancel()


@pytest.mark.ci
@in_memory
async def test_a_dead_holder_is_followed_when_its_lease_ends(place: Place) -> None:
    a, b = await place.node("a"), await place.node("b")
    async with on(a) as node:
        dead = await lock.acquire()
        await node.crash()
    assert dead.lost
    async with on(b), lock as lease:
        assert lease.token > dead.token
    async with on(b), lock:
        pass  # The tail that the dead one left is gone again.
    assert await place.left_behind() == []


@in_memory
async def test_a_leaving_node_gives_back_at_once(place: Place) -> None:
    a = await place.node("a", lease_s=60.0)
    async with on(a) as node:
        lease = await lock.acquire()
        await node.close()
        assert lease.lost
        with pytest.raises(NotRunning, match="shutting down"):
            await lock.acquire()
    async with on(await place.node("b")), lock:
        pass


@in_memory
async def test_the_body_is_cancelled_when_the_lease_is_lost(place: Place) -> None:
    async def body() -> None:
        async with lock:
            place.flaky["a"].cut = True
            await asyncio.sleep(60)

    async with on(await place.node()):
        with pytest.raises(LeaseLost, match="could not be renewed in time") as caught:
            await body()
        assert caught.value.outcome is Outcome.UNKNOWN
        task = asyncio.current_task()
        assert task is not None
        assert task.cancelling() == 0
        place.flaky["a"].cut = False
        async with lock:
            pass


@virtual
async def test_a_block_is_left_on_the_node_that_granted_the_lock() -> None:
    shop = App("shop")
    is_inside = asyncio.Event()

    async def hold() -> None:
        async with shop.lock("restock"):
            is_inside.set()
            await asyncio.Event().wait()

    async with Cluster(shop, nodes=2) as cluster:
        holder = asyncio.create_task(hold())
        await is_inside.wait()
        await cluster.stop(0)  # The handles now lead to the other node.
        with pytest.raises(LeaseLost):
            await holder


def test_a_thread_that_leaves_a_lock_learns_that_its_node_has_closed() -> None:
    shop = App("shop")
    with (
        Cluster(shop, nodes=2).sync as cluster,
        ThreadPoolExecutor(1) as other,
        pytest.raises((LeaseLost, NotRunning)),
        shop.sync.lock("restock"),
    ):
        other.submit(cluster.stop, 0).result()


@in_memory
async def test_an_external_cancellation_of_a_lock_holder_propagates(place: Place) -> None:
    async def body() -> None:
        async with lock:
            await asyncio.sleep(60)

    task = start(await place.node(), body)
    await place.until_queued(1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await place.left_behind() == []


@in_memory
async def test_an_external_cancellation_propagates_even_if_the_lease_is_lost_too(
    place: Place,
) -> None:
    async def body() -> None:
        async with lock as lease:
            lease._lose("it was lost")
            task.cancel()

    task = start(await place.node(), body)
    with pytest.raises(asyncio.CancelledError):
        await task
    assert task.cancelled()


@in_memory
async def test_a_holder_that_never_awaits_gets_lease_lost_on_exit(place: Place) -> None:
    async def body() -> None:
        async with lock as lease:
            place.clocks["a"].ahead_s += 2 * LEASE_S  # As if the process had stood still.
            assert lease.lost

    async with on(await place.node()):
        with pytest.raises(LeaseLost):
            await body()


@in_memory
async def test_a_lease_is_kept_for_as_long_as_the_body_runs(place: Place) -> None:
    async with on(await place.node()), lock as lease:
        await asyncio.sleep(2.5 * LEASE_S)
        assert not lease.lost
        await numbers.put("key", 1, fence=lease)


@in_memory
async def test_a_lock_that_was_taken_away_by_force_is_noticed(place: Place) -> None:
    async def body() -> None:
        async with lock:
            await release_lock(await place.operator(), "x")
            await asyncio.sleep(60)

    async with on(await place.node()):
        with pytest.raises(LeaseLost, match="by force"):
            await body()
        async with lock:
            waiting = start(await place.node("b"), lock.acquire)
            await place.until_queued(2)
            [waiter] = (await place.locks()).locks[0].waiters
            await release_lock(await place.operator(), "x", token=waiter.token)
        # It is behind nobody now, and not in the queue: it must not believe that it is first.
        with pytest.raises(LeaseLost, match="released by force"):
            await waiting


@in_memory
async def test_writes_of_a_former_holder_are_refused(place: Place) -> None:
    a, b = await place.node("a"), await place.node("b")
    async with on(a):
        stale = await lock.acquire()
        await numbers.put("key", 1, fence=stale)
        await lock.release(stale)
        with pytest.raises(Fenced, match="no longer holds it"):
            await numbers.put("key", 2, fence=stale)
    async with on(b), lock as lease:
        # The later holder has read, and not yet written: the former one must not get in between.
        seen = await numbers.get("key")
        for write in (
            lambda: numbers.put("key", 9, fence=stale),
            lambda: numbers.put("key", 9, expect=1, fence=stale),
            lambda: numbers.delete("key", fence=stale),
            lambda: numbers.update("key", lambda _: 9, fence=stale),
        ):
            with pytest.raises(Fenced):
                await write()
        assert await numbers.get("key") == seen
        await numbers.put("key", 3, fence=lease)
        # A token that has travelled is judged by the queue of its lock.
        (fence,) = lease.fences
        with pytest.raises(Fenced, match="no longer holds it"):
            await numbers.put("key", 9, fence=Fence(fence.name, stale.token))
        await numbers.put("key", 4, fence=Fence(fence.name, lease.token))


@in_memory
async def test_a_waiter_that_has_given_up_leaves_nothing_behind(place: Place) -> None:
    a, b = await place.node(), await place.node()
    async with on(a), lock:
        with pytest.raises(DeadlineExceeded):
            await start(b, app.lock("x", wait_s=0).acquire)
        await place.until_queued(1)
    assert await place.left_behind() == []


@in_memory
async def test_the_store_keeps_nothing_of_a_free_lock_and_still_refuses_its_tokens(place: Place) -> None:
    async with on(await place.node()):
        tokens = []
        for _ in range(2):
            async with lock as lease:
                tokens += lease.fences
                await numbers.put("key", 1, fence=lease)
                await numbers.put("key", 2, fence=tokens[-1])
        for token in tokens:
            with pytest.raises(Fenced):
                await numbers.put("key", 9, fence=token)
        await numbers.delete("key")
    assert await place.left_behind() == []
    await place.store.commit(Commit(fences=(Fence(tokens[0].name, 0),)))  # It has seen no token.


@in_memory
async def test_a_lost_answer_leaves_no_ghost_in_the_queue(place: Place) -> None:
    async with on(await place.node()):
        place.flaky["a"].mute = True
        with pytest.raises(Unavailable, match="no answer"):
            await lock.acquire()
        place.flaky["a"].mute = False
        async with lock:
            pass
        await place.until_queued(0)


async def arrive_late(place: Place) -> None:
    """Let the request of the current node fail, and then reach the Store. Another node must get the lock."""
    flaky = place.flaky["a"]
    flaky.delay = True
    with pytest.raises(Unavailable, match="no answer"):
        await lock.acquire()
    flaky.delay = False
    await asyncio.sleep(LEASE_S / 2)  # The node looks for its request, and does not find it.
    with suppress(CoterieError):
        await place.store.commit(flaky.late[0])
    async with on(await place.node("b")), lock:
        pass


@in_memory
async def test_a_commit_that_arrives_late_takes_no_lock(place: Place) -> None:
    async with on(await place.node(lease_s=300.0)):
        await arrive_late(place)
        async with lock:
            pass


@in_memory
async def test_a_late_commit_blocks_no_waiter_although_its_lease_stays_in_use(place: Place) -> None:
    async with on(await place.node()), app.lock("y"):
        await arrive_late(place)


@in_memory
async def test_a_lease_granted_while_the_node_leaves_is_released(place: Place) -> None:
    node = await place.node(lease_s=60.0)
    flaky = place.flaky["a"]
    flaky.stalled = {"grant"}
    taking = start(node, lock.acquire)
    await until(lambda: flaky.calls)
    await node.close()
    flaky.stalled.clear()
    with suppress(NotRunning):
        assert (await taking).lost
    assert flaky.calls.count("revoke") == flaky.calls.count("grant") + 1, "one was granted at the start"


@in_memory
async def test_an_unanswered_release_is_retried_later(place: Place) -> None:
    async with on(await place.node()):
        lease = await lock.acquire()
        place.flaky["a"].cut = True
        await lock.release(lease)
        place.flaky["a"].cut = False
        async with on(await place.node("b")), lock:
            pass


@in_memory
async def test_readers_share_and_writers_do_not(place: Place) -> None:
    both = app.read_write_lock("both")
    a, b = await place.node("a"), await place.node("b")
    async with on(a):
        async with both.read as reading:
            async with on(b):
                other = await start(b, both.read.acquire)
                writing = start(b, both.write.acquire)
                await place.until_queued(3)
                late = start(a, both.read.acquire)
                await place.until_queued(4)
            assert reading.fences == ()
            assert not writing.done()
        await both.read.release(other)
        write = await writing
        assert not late.done()
        assert write.fences
        await both.write.release(write)
        await both.read.release(await late)
    assert await place.left_behind() == []


@pytest.mark.parametrize("permits", [1, 3])
@in_memory
async def test_a_semaphore_lets_so_many_in(place: Place, permits: int) -> None:
    gate = app.semaphore("gate", permits)
    inside, most, served = 0, 0, 0
    was_full = asyncio.Event()

    async def work() -> None:
        nonlocal inside, most, served
        async with gate:
            inside += 1
            most = max(most, inside)
            if inside == permits:
                was_full.set()
            await was_full.wait()
            await asyncio.sleep(0.002)
            inside -= 1
            served += 1

    nodes = [await place.node(name, lease_s=60.0) for name in "abc"]
    await asyncio.gather(*(start(node, work) for node in nodes for _ in range(8)))
    assert (most, served) == (permits, 24)
    assert await place.left_behind() == []


@in_memory
async def test_a_semaphore_of_another_size_is_an_error(place: Place) -> None:
    async with on(await place.node()), app.semaphore("gate", 3):
        with pytest.raises(InvalidArgument, match="2 holders on this node, but 3 on a"):
            await start(await place.node("b"), app.semaphore("gate", 2).acquire)


@in_memory
async def test_locks_with_similar_names_are_independent(place: Place) -> None:
    async with (
        on(await place.node()),
        app.lock("a"),
        app.lock("a/q/x"),
        app.lock("a%2Fq"),
        app.lock("a/q"),
        app.read_write_lock("a").write,
    ):
        pass


@pytest.mark.parametrize("name", ["", "x" * 201, "a\0b", 7])
def test_lock_names_that_cannot_be_keys_are_refused(name: Any) -> None:
    with pytest.raises(InvalidArgument, match="the name of a lock"):
        app.lock(name)


def test_invalid_semaphore_sizes_are_refused() -> None:
    for permits in (0, 501, 1.5):
        with pytest.raises(InvalidArgument, match="permits"):
            app.semaphore("gate", permits)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match="wait_s"):
        app.lock("x", wait_s=-1)


@virtual
async def test_acquiring_a_lock_outside_of_a_node_raises_not_running() -> None:
    with pytest.raises(NotRunning):
        await lock.acquire()


@in_memory
async def test_an_engine_too_weak_for_locks_is_refused(place: Place) -> None:
    node = await place.node()
    for weak in ({"consistency": Consistency.SEQUENTIAL}, {"multi_key_commit": False}):
        place.flaky["a"].guarantees = msgspec.structs.replace(place.store.guarantees, **weak)
        async with on(node):
            with pytest.raises(Unsupported, match=r"coordination .* needs"):
                await lock.acquire()
