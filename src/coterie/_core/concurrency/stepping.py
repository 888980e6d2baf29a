"""Applies a deadline to a coroutine, and avoids creating a timer if the coroutine never suspends."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from types import coroutine
from typing import Any


async def within[T](
    work: Coroutine[Any, Any, T],
    until: float | None,
    late: Callable[[], Exception],
    waiting: dict[asyncio.Timeout, None] | None = None,
) -> T:
    """Return the result of `work`, or cancel it at the deadline `until` and raise `late()`.

    `until` is a time on the event loop's clock, or None for no deadline. A `TimeoutError` that `work` itself
    raises propagates unchanged. While `work` is suspended, its timeout is registered in `waiting`, so that
    other code can reschedule it.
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
def resume[T](work: Coroutine[Any, Any, T], awaited: object) -> Generator[object, object, T]:
    """Continue the coroutine `work`, which was started with `send` and has yielded `awaited`."""
    while True:
        sent: object = None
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
