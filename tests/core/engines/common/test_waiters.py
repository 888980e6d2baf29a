"""Callers that wait for a key hear of it, and leave nothing behind."""

import asyncio

from coterie._core.engines.common.waiters import Waiters


async def test_notifying_a_key_wakes_its_waiters() -> None:
    waiters: Waiters[str] = Waiters()
    first, second, other = waiters.add("a"), waiters.add("a"), waiters.add("b")
    waiters.wake(["a", "nothing"])
    assert [future.done() for future in (first, second, other)] == [True, True, False]
    waiters.wake_all()
    assert other.done()


async def test_no_state_is_retained_for_waiters_that_left() -> None:
    waiters: Waiters[str] = Waiters()
    left, woken = waiters.add("a"), waiters.add("b")
    left.cancel()
    waiters.wake(["b"])
    again = waiters.add("b")
    await asyncio.sleep(0)
    assert waiters._futures == {"b": {again}}
    assert woken.done()
    waiters.wake_all()
    assert waiters._futures == {}
