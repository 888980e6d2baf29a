"""An attempt whose node becomes suspected is made at another node too. The first answer counts.

The first attempt is not given up: the suspicion may be wrong, and the call itself may be what keeps the node
busy. The second attempt costs no task until it is needed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import copy_context
from typing import Any, TypeVar

from coterie._core.concurrency.background import cancel_and_wait
from coterie.errors import CoterieError, Outcome

__all__ = ["with_rescue"]

T = TypeVar("T")


async def with_rescue(
    first: Awaitable[T],
    second: Callable[[], Coroutine[Any, Any, T]],
    alarms: dict[Callable[[], None], str],
    address: str,
    is_answer: Callable[[BaseException | None], bool],
) -> T:
    """Await `first`, which has gone to `address`. Run `second` beside it when its alarm is raised."""
    context, scope, rescues = copy_context(), asyncio.timeout(None), list[asyncio.Task[T]]()

    def begin() -> None:
        del alarms[begin]
        rescues.append(asyncio.create_task(second(), context=context))
        rescues[0].add_done_callback(overtake)

    def overtake(rescue: asyncio.Task[T]) -> None:
        if rescues and not rescue.cancelled() and is_answer(rescue.exception()):
            scope.reschedule(-math.inf)

    try:
        async with scope:
            alarms[begin] = address
            return await first
    except (TimeoutError, CoterieError) as error:
        if scope.expired():
            return rescues[0].result()
        if rescues and isinstance(error, CoterieError):
            error.outcome = Outcome.UNKNOWN
        raise
    finally:
        alarms.pop(begin, None)
        if rescues:
            await cancel_and_wait([rescues.pop()])
