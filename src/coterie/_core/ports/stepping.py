"""Bounds the time of a coroutine, without a timer if it never suspends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from types import coroutine
from typing import Any, TypeVar

__all__ = ["resume", "within"]

T = TypeVar("T")


async def within(
    work: Coroutine[Any, Any, T],
    until: float | None,
    late: Callable[[], Exception],
    waiting: dict[asyncio.Timeout, None] | None = None,
) -> T:
    """Return the result of `work`; cancel it at `until`, a time of the loop's clock, and raise `late()`.

    A `TimeoutError` that `work` itself raises is passed on. None is for any time. While `work` is
    suspended, its timeout is in `waiting`, where others can reschedule it.
    """
    try:
        awaited = work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    scope = asyncio.timeout_at(until)
    if waiting is not None:
        waiting[scope] = None
    try:
        async with scope:
            return await resume(work, awaited)
    except TimeoutError as error:
        if scope.expired():
            raise late() from error.__context__  # The cancellation shows where `work` was waiting.
        raise
    finally:
        if waiting is not None:
            del waiting[scope]


@coroutine
def resume(work: Coroutine[Any, Any, T], awaited: Any) -> Generator[Any, Any, T]:
    """Go on with `work`, which was started by `send` and waits for `awaited`."""
    while True:
        sent: Any = None
        thrown: BaseException | None = None
        try:
            sent = yield awaited
        except BaseException as error:  # noqa: BLE001 - passed on to `work`
            thrown = error
        try:
            awaited = work.send(sent) if thrown is None else work.throw(thrown)
        except StopIteration as stop:
            result: T = stop.value
            return result
