"""The portal through which a thread has a task on the event loop await operations on its behalf.

For a plain function that a node runs, this is the task that awaits the function. Any other thread gets a new
task for each request. That task lives on while the thread is inside a `with` block, because a lock belongs to
the task that acquired it.
"""

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future, wait
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    nullcontext,
    suppress,
)
from contextvars import ContextVar, copy_context
from typing import Any, ClassVar, NamedTuple

from ...errors import Cancelled, InvalidArgument, NotRunning, Outcome
from ...ports.context import CURRENT, Call
from ..threads import ProgramThreads

_POLL_S = 0.1
"""How often the thread and the task each check whether the other side is gone."""
_CLOSED = "the node or the connection that this thread was using has been closed"

_per_thread = threading.local()


def has_loop() -> bool:
    """Return whether the running code is on an event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def check_may_block() -> None:
    """Raise `InvalidArgument` if the running code is on an event loop, or under eventlet."""
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        raise InvalidArgument(
            ".sync needs real threads, and eventlet has replaced them with greenlets",
            hint="start tasks with db.start, or use real threads, as gunicorn -k gthread does",
        )
    if has_loop():
        raise InvalidArgument(
            ".sync would block the event loop that this code runs on",
            hint="leave out .sync, and await it; a plain function that async code calls can start work with "
            "db.start and a commit",
        )


class CallingThread(NamedTuple):
    """What code on the event loop cannot find out by itself about the thread that is waiting for it."""

    handle: object
    """The handle that the thread has called or entered, or else the `async def` that it has called."""
    is_in_transaction: bool
    """Whether Coterie or the app's web framework has a SQL transaction open on the thread."""
    is_failing: bool
    """Whether the thread is handling an exception."""
    attributes: Mapping[str, str] | Exception | None
    """What `Hooks.attributes` has returned on the thread, if it was called."""


class _Request(NamedTuple):
    operation: Callable[[], Awaitable[object]]
    call: Call | None
    """The thread's current call, in which it may have set a principal or a deadline."""
    reply: Future[tuple[Any, Call | None]]
    is_exit: bool
    thread: CallingThread | None


_CALLING_THREAD: ContextVar[CallingThread | None] = ContextVar("coterie_calling_thread", default=None)


def waiting_thread() -> CallingThread | None:
    """Return the thread on whose behalf the running code executes, if there is one."""
    return _CALLING_THREAD.get() if has_loop() else None


def calling_thread(handle: object) -> CallingThread | None:
    """Return the thread that is using `handle` through `.sync`, or None if async code is using it."""
    thread = _CALLING_THREAD.get()
    return thread if thread is not None and thread.handle is handle else None


class Portal:
    """Carries requests from one thread to `loop`. `threads` is the thread pool of the node there, if any."""

    waiting: ClassVar[Callable[[], AbstractContextManager[None]]] = nullcontext
    """The context manager around a thread's wait for a response.

    In Django tests, it lets other threads run.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, threads: ProgramThreads | None = None) -> None:
        self.loop = loop
        self._threads = threads
        self._requests: asyncio.Queue[_Request | None] = asyncio.Queue()
        self._held: list[AbstractAsyncContextManager[object]] = []
        self._task: asyncio.Task[object] | None = None
        self._cancelled: asyncio.CancelledError | None = None
        self._is_pooled = False
        self._is_over = False

    # Methods that run on the thread.

    @classmethod
    def to(cls, threads: ProgramThreads) -> Portal:
        """Return the portal from the current thread to the node that owns the pool `threads`."""
        for portal in (getattr(_per_thread, "lent", None), getattr(_per_thread, "last", None)):
            if isinstance(portal, Portal) and portal.loop is threads.loop and portal.leads_to(threads):
                return portal
        _per_thread.last = portal = cls(threads.loop, threads)
        return portal

    def leads_to(self, threads: ProgramThreads) -> bool:
        """Return whether this portal leads to the node that owns the pool `threads`."""
        return self._threads is threads

    def within[T](self, function: Callable[[], T]) -> T:
        """Call `function`, whose requests all go through this portal."""
        _per_thread.lent = self
        try:
            return function()
        finally:
            _per_thread.lent = None

    def ask[T](
        self, operation: Callable[[], Awaitable[T]], call: Call | None, thread: CallingThread | None = None
    ) -> T:
        """Run `operation` on the loop as part of `call`, and block until it has a result."""
        return self._ask(operation, call, thread)[0]

    def enter[T](
        self, manager: AbstractAsyncContextManager[T], call: Call | None, thread: CallingThread | None = None
    ) -> tuple[T, Call | None]:
        """Enter an async context manager. Return its value, and the call that is current inside it."""

        async def enter() -> T:
            value = await manager.__aenter__()
            self._held.append(manager)
            return value

        return self._ask(enter, call, thread)

    def exit(self, manager: AbstractAsyncContextManager[object], error: BaseException | None) -> bool:
        """Exit a context manager that was entered with `enter`. Return whether it suppresses `error`."""

        async def leave() -> bool:
            if manager not in self._held:  # The node has closed, and `_end` has left the block.
                raise NotRunning(_CLOSED)
            self._held.remove(manager)
            # Pass on the cancellation, so that a lock that caused it can turn it into an error.
            seen = self._cancelled or error
            details = (None, None, None) if seen is None else (type(seen), seen, seen.__traceback__)
            is_suppressed = await manager.__aexit__(*details)
            if self._cancelled is not None and error is None and not is_suppressed:
                raise self._cancelled
            return bool(is_suppressed)

        # Python closes unfinished generators at interpreter exit, when the loop's thread no longer runs.
        return not sys.is_finalizing() and self._ask(leave, CURRENT.get(None), None, is_exit=True)[0]

    def _ask[T](
        self,
        operation: Callable[[], Awaitable[T]],
        call: Call | None,
        thread: CallingThread | None,
        *,
        is_exit: bool = False,
    ) -> tuple[T, Call | None]:
        check_may_block()
        request = _Request(operation, call, Future(), is_exit, thread)
        self._is_pooled = self._threads is not None and self._threads.owns_this_thread()
        with suppress(RuntimeError):  # The loop is closed.
            self.loop.call_soon_threadsafe(self._accept, request, context=copy_context())
        try:
            with Portal.waiting():
                while not self.loop.is_closed() and not wait((request.reply,), _POLL_S).done:
                    pass
        except BaseException:  # For example, Ctrl-C.
            self.loop.call_soon_threadsafe(self._interrupt, request)
            raise
        if not request.reply.done():
            raise NotRunning(_CLOSED)
        return request.reply.result()

    # Methods that run on the event loop.

    def _accept(self, request: _Request) -> None:
        if self._is_over:
            request.reply.set_exception(_refusal(Outcome.NOT_APPLIED))
            return
        self._requests.put_nowait(request)
        if self._task is None:
            self._task = asyncio.create_task(self._serve(None))

    def _interrupt(self, request: _Request) -> None:
        if self._task is not None and not request.reply.done():
            self._task.cancel()

    async def serve[T](self, thread: asyncio.Future[T]) -> T:
        """Serve a thread's requests until it finishes, and return its result."""
        self._task = asyncio.current_task()
        thread.add_done_callback(lambda _: self._requests.put_nowait(None))
        try:
            await self._serve(thread)
            return thread.result()
        finally:
            self._is_over = True
            if not thread.cancel() and not thread.cancelled():
                thread.exception()  # Retrieve any exception, or the loop would log it as never retrieved.

    async def _serve(self, thread: asyncio.Future[Any] | None) -> None:
        """Serve requests. After a cancellation, continue only until the thread has left its `with` blocks."""
        own = CURRENT.get(None)
        try:
            while self._is_needed(thread):
                try:
                    async with asyncio.timeout(_POLL_S if self._cancelled else None):
                        request = await self._requests.get()
                    if request is None:
                        break
                    await self._answer(request)
                except TimeoutError:
                    pass
                except asyncio.CancelledError as error:
                    self._cancelled = error
        finally:
            await self._end(own, for_good=thread is not None)

    def _is_needed(self, thread: asyncio.Future[Any] | None) -> bool:
        if self._cancelled is None:
            return bool(self._held) or thread is not None or not self._requests.empty()
        return bool(self._held) and self._threads is not None and not self._threads.is_closed

    async def _answer(self, request: _Request) -> None:
        task = asyncio.current_task()
        serving = set() if self._threads is None else self._threads.serving
        if self._cancelled is not None and not request.is_exit:
            request.reply.set_exception(_refusal(Outcome.NOT_APPLIED))
            return
        if request.call is not None:
            CURRENT.set(request.call)
        if self._is_pooled:
            serving.add(task)
        _CALLING_THREAD.set(request.thread)
        try:
            request.reply.set_result((await request.operation(), CURRENT.get(None)))
        except asyncio.CancelledError:
            request.reply.set_exception(_refusal(Outcome.UNKNOWN))
            raise
        except BaseException as error:  # noqa: BLE001 - the thread raises it
            request.reply.set_exception(error)
        finally:
            _CALLING_THREAD.set(None)
            serving.discard(task)
        if task is not None and not task.cancelling():
            self._cancelled = None

    async def _end(self, own: Call | None, *, for_good: bool) -> None:
        cancelled = self._cancelled
        held = self._held
        self._task = None
        self._cancelled = None
        self._held = []
        self._is_over = for_good
        while not self._requests.empty():
            if (request := self._requests.get_nowait()) is not None:
                request.reply.set_exception(_refusal(Outcome.NOT_APPLIED))
        async with AsyncExitStack() as stack:
            if own is not None:
                stack.callback(CURRENT.set, own)
            for manager in held:
                stack.push_async_exit(manager)
            if cancelled is not None:
                raise cancelled


def _refusal(outcome: Outcome) -> Cancelled:
    return Cancelled(
        "the code on this thread timed out, was cancelled, or lost its lock",
        hint="do not catch this error",
        outcome=outcome,
    )
