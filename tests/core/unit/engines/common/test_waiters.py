"""Callers that wait for a key hear of it, and leave nothing behind."""

from __future__ import annotations

import asyncio

from coterie._core.engines.common.waiters import Waiters


async def test_news_of_a_key_wakes_those_who_wait_for_it() -> None:
    waiters: Waiters[str] = Waiters()
    first, second, other = waiters.add("a"), waiters.add("a"), waiters.add("b")
    waiters.wake(["a", "nothing"])
    assert [future.done() for future in (first, second, other)] == [True, True, False]
    waiters.wake_all()
    assert other.done()


async def test_nothing_is_kept_of_those_who_left() -> None:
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
