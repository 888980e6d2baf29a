"""Hedged requests: if a node is suspected to be dead during a call, a second node is called as well.

The first response wins. The original request is not cancelled before then, because the suspicion may be
wrong: the call itself may be keeping the node busy. No task is created until the second request is needed.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import copy_context
from typing import Any

from coterie._core.concurrency.background import cancel_and_wait
from coterie.errors import CoterieError, Outcome


async def with_hedge[T](
    first: Awaitable[T],
    second: Callable[[], Coroutine[Any, Any, T]],
    alarms: dict[Callable[[], None], str],
    address: str,
    is_answer: Callable[[BaseException | None], bool],
) -> T:
    """Await the request `first`, and race it against `second()` if the node at `address` is suspected.

    `alarms` maps callbacks to addresses. A callback is invoked when the node at its address becomes
    suspected.
    """
    context = copy_context()
    scope = asyncio.timeout(None)
    hedges = list[asyncio.Task[T]]()

    def start_hedge() -> None:
        del alarms[start_hedge]
        hedges.append(asyncio.create_task(second(), context=context))
        hedges[0].add_done_callback(cancel_first_if_answered)

    def cancel_first_if_answered(hedge: asyncio.Task[T]) -> None:
        if hedges and not hedge.cancelled() and is_answer(hedge.exception()):
            scope.reschedule(-math.inf)

    try:
        async with scope:
            alarms[start_hedge] = address
            return await first
    except (TimeoutError, CoterieError) as error:
        if scope.expired():
            return hedges[0].result()
        if hedges and isinstance(error, CoterieError):
            error.outcome = Outcome.UNKNOWN
        raise
    finally:
        alarms.pop(start_hedge, None)
        if hedges:
            await cancel_and_wait([hedges.pop()])
