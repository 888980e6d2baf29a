"""Lets async code use handles although no node or connection of the app runs on its event loop.

Such code, usually a web endpoint, shares the connection that `.sync` uses, which has its own event loop. Each
operation runs there in a task of its own. Cancellation and errors cross in both directions.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Any

from ...errors import NotRunning
from ...ports.context import CURRENT
from ..background import cancel_and_wait
from ..open_blocks import enter_block
from ..threads import OCCUPIED, Occupants, ProgramThreads
from .presence import Presence, attached

_END: Any = sentinel("_END")
_CALLERS_LOOP: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("coterie_callers_loop", default=None)


async def on_loop[T](loop: asyncio.AbstractEventLoop, work: Callable[[], Awaitable[T]]) -> T:
    """Await `work()` on another event loop, in a copy of the current context.

    If the caller is cancelled, so is the work, and the caller waits for its end. Raises `NotRunning` if the
    loop ends first.
    """
    if loop is asyncio.get_running_loop():
        return await work()
    started = Future[asyncio.Task[T]]()
    ended = Future[asyncio.Task[T]]()
    ended.set_running_or_notify_cancel()

    async def run() -> T:
        return await work()

    def start() -> None:
        task = loop.create_task(run())
        task.add_done_callback(ended.set_result)
        started.set_result(task)

    with suppress(RuntimeError):  # The loop is closed.
        loop.call_soon_threadsafe(start)
    try:
        await _wait(loop, ended)
    except asyncio.CancelledError:
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(lambda: started.result().cancel())
        await _wait(loop, ended)
        if ended.done() and not ended.result().cancelled():
            ended.result().exception()  # Retrieve any exception, or the loop would log it.
        raise
    if not ended.done() or ended.result().cancelled():
        raise NotRunning("the node or the connection that this code was using has been closed")
    return ended.result().result()


async def _wait(loop: asyncio.AbstractEventLoop, ended: Future[Any]) -> None:
    waiting = asyncio.wrap_future(ended)
    try:
        while not waiting.done() and loop.is_running():
            await asyncio.wait([waiting], timeout=1.0)
    finally:
        waiting.cancel()


def on_callers_loop[T](work: Callable[[], Awaitable[T]]) -> Awaitable[T]:
    """Await `work()` on the loop of the code that has forwarded the current operation, or else here.

    The connections of an async database driver belong to that loop.
    """
    loop = _CALLERS_LOOP.get()
    return work() if loop is None else on_loop(loop, work)


async def forward[T](presence: Presence, work: Callable[[], Awaitable[T]]) -> T:
    """Await `work()` as a call on the app's node or connection. If there is none, connect first."""
    if presence.is_at_hand():  # The coroutine may have been created before its loop was running.
        return await work()
    while not (presence.tested or presence.running):
        await connect(presence)
    callers_loop = asyncio.get_running_loop()
    with presence.use() as root:
        call = attached(root)

        async def run() -> T:
            tokens = CURRENT.set(call), _CALLERS_LOOP.set(callers_loop)
            try:
                return await work()
            finally:
                CURRENT.reset(tokens[0])
                _CALLERS_LOOP.reset(tokens[1])

        return await on_loop(call.bindings[ProgramThreads].loop, run)


async def connect(presence: Presence) -> None:
    """Open the connection that `.sync` would open."""

    def use() -> None:
        with presence.use():
            pass

    await asyncio.to_thread(use)


async def forward_items[T](
    presence: Presence, generate: Callable[[], AsyncGenerator[T]]
) -> AsyncGenerator[T]:
    """Like `forward`, for an async generator. It advances only when the caller asks for the next item."""
    loop = asyncio.get_running_loop()
    arrived = asyncio.Queue[T]()

    async def hand_over(item: T) -> None:
        arrived.put_nowait(item)
        await arrived.join()

    async def produce() -> None:
        async with aclosing(generate()) as items:
            async for item in items:
                await on_loop(loop, lambda item=item: hand_over(item))  # type: ignore[misc]

    producing = asyncio.create_task(forward(presence, produce))
    producing.add_done_callback(lambda _: arrived.put_nowait(_END))
    try:
        while (item := await arrived.get()) is not _END:
            yield item
            arrived.task_done()
        producing.result()
    finally:
        await cancel_and_wait([producing])


async def forward_block[T](presence: Presence, manager: AbstractAsyncContextManager[T]) -> T:
    """Like `forward`, for `manager.__aenter__`. If the manager cancels its block, the caller is cancelled."""
    return await enter_block(manager, _holding(presence, manager))


@asynccontextmanager
async def _holding[T](presence: Presence, manager: AbstractAsyncContextManager[T]) -> AsyncGenerator[T]:
    loop = asyncio.get_running_loop()
    entered: asyncio.Future[tuple[T, tuple[Occupants, ...]]] = loop.create_future()
    has_left = asyncio.Event()

    async def stay_inside(value: T) -> None:
        if not entered.done():  # The caller may have been cancelled.
            entered.set_result((value, OCCUPIED.get()))
        await has_left.wait()

    async def hold() -> None:
        async with manager as value:
            await on_loop(loop, lambda: stay_inside(value))

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(forward(presence, hold))
            value, occupied = await entered
            with OCCUPIED.set(occupied):
                yield value
            has_left.set()
    except BaseExceptionGroup as errors:
        error = errors.exceptions[0]
    else:
        return
    raise error
