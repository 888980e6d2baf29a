"""Runs a coroutine immediately, and gives it a task of its own only if it suspends.

Most handlers never suspend, and a task for each would cost as much as the call itself. Python 3.12 solves
this with eager tasks. On 3.11 this module keeps a spare task. It runs the coroutine's first step directly,
with the spare task as the current task, so that `asyncio.current_task()`, `asyncio.timeout()` and task groups
work. If the coroutine suspends, the spare task takes it over. Otherwise the spare task is reused for the next
coroutine.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from typing import Any, TypeVar

__all__ = ["EagerStarter"]

T = TypeVar("T")

_EAGER = sys.version_info >= (3, 12)
_EAGERLY: dict[str, Any] = {"eager_start": True}
# asyncio's hooks that let a third-party task implementation set the current task.
_enter_task = asyncio.tasks._enter_task
_leave_task = asyncio.tasks._leave_task


class EagerStarter:
    """Starts coroutines eagerly on one event loop, each in a copy of the current context."""

    __slots__ = ("_loop", "_spare", "start")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._spare: _Spare | None = None
        self.start: Callable[[Coroutine[Any, Any, T]], T | asyncio.Task[T]] = (
            self.start_eagerly if _EAGER else self.start_by_hand
        )
        """Run a coroutine until it first suspends. Return its result if it finished, or else its task.

        An exception from the coroutine's first step propagates to the caller.
        """

    def start_eagerly(self, work: Coroutine[Any, Any, T]) -> T | asyncio.Task[T]:
        """Implement `start` on Python 3.12 and later, with an eager task."""
        task: asyncio.Task[T] = asyncio.Task(work, loop=self._loop, **_EAGERLY)
        return task.result() if task.done() else task

    def start_by_hand(self, work: Coroutine[Any, Any, T]) -> T | asyncio.Task[T]:
        """Run `work` until it first suspends. Return its result, or else a task that continues it.

        This emulates asyncio's eager tasks on Python 3.11, with a task that was created in advance.
        """
        loop = self._loop
        spare = self._spare
        if spare is None:
            spare = self._spare = _Spare(loop)
        task = spare.task
        try:
            _enter_task(loop, task)
        except RuntimeError:
            return self._start_within_a_task(work)
        context = copy_context()
        try:
            awaited = context.run(work.send, None)
        except StopIteration as done:
            if task.cancelling():  # The coroutine cancelled the spare task, so the task cannot be reused.
                self._spare = None
                raise asyncio.CancelledError from None
            result: T = done.value
            return result
        except BaseException:
            if task.cancelling():
                self._spare = None
            raise
        finally:
            _leave_task(loop, task)
        self._spare = None
        spare.take_over(work, context, awaited)
        return task

    def _start_within_a_task(self, work: Coroutine[Any, Any, T]) -> T | asyncio.Task[T]:
        """Start `work` while another task is running.

        This is rare, because transports run their callbacks outside of any task.
        """
        loop = self._loop
        spare = self._spare
        outer = asyncio.current_task()
        assert outer is not None  # noqa: S101 - the caller has found one
        nested = spare is not None and spare.task is outer
        if nested:  # The spare task is busy with the first step of the coroutine that starts `work`.
            self._spare = None
        _leave_task(loop, outer)
        try:
            return self.start_by_hand(work)
        finally:
            _enter_task(loop, outer)
            if nested:
                if self._spare is not None:
                    self._spare.task.cancel()
                self._spare = spare

    async def close(self) -> None:
        """Cancel the spare task and wait for it to finish."""
        spare = self._spare
        self._spare = None
        if spare is not None:
            spare.task.cancel()
            await asyncio.wait([spare.task])


class _Spare(Coroutine[Any, Any, object]):
    """The spare task's coroutine, which waits to take over another coroutine after its first step.

    This is a class and not an `async def` because of cancellation. A task that is cancelled before its own
    first step throws `CancelledError` into its coroutine, and that error must reach the coroutine that was
    taken over.
    """

    __slots__ = ("_awaited", "_blocking", "_context", "_loop", "_wake", "_work", "task")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._work: Coroutine[Any, Any, object] | None = None
        self._context: Context | None = None
        self._awaited: Any = None
        self._blocking = False
        """Whether `_awaited` is a future that the task has yet to wait for."""
        self._wake: asyncio.Future[None] | None = None
        self.task: asyncio.Task[Any] = loop.create_task(self)

    def take_over(self, work: Coroutine[Any, Any, object], context: Context, awaited: Any) -> None:
        """Continue running `work`, which suspended on `awaited` in its first step."""
        self._work = work
        self._context = context
        self._awaited = awaited
        if getattr(awaited, "_asyncio_future_blocking", None):
            # A future sets this flag when its `__await__` yields it. Clear the flag until the future is
            # yielded to the task, because another coroutine may await the same future before then.
            self._blocking = True
            awaited._asyncio_future_blocking = False
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    def send(self, value: object) -> object:
        if self._work is None:
            self._wake = self._loop.create_future()
            return self._wait_for(self._wake)
        if self._blocking:
            self._blocking = False
            return self._wait_for(self._awaited)
        if self._awaited is not None:  # Not a future. Let the task handle or reject it.
            awaited = self._awaited
            self._awaited = None
            return awaited
        assert self._context is not None  # noqa: S101 - comes with the work
        return self._context.run(self._work.send, value)

    def throw(self, error: Any, value: Any = None, trace: Any = None, /) -> object:
        if self._work is None:
            raise error if value is None else value
        if self._blocking:
            self._blocking = False
            # Like `Task.cancel`, forward the cancellation to the awaited future, which may be another task.
            if _is_cancellation(error) and self._awaited.cancel():
                return self._wait_for(self._awaited)
        self._awaited = None
        assert self._context is not None  # noqa: S101 - comes with the work
        if value is None and trace is None:
            return self._context.run(self._work.throw, error)
        return self._context.run(self._work.throw, error, value, trace)

    def close(self) -> None:
        if self._work is not None:
            self._work.close()

    def __await__(self) -> Generator[object, object, object]:
        raise TypeError("a spare coroutine must be driven only by its own task")

    def _wait_for(self, future: Any) -> object:
        self._awaited = None
        future._asyncio_future_blocking = True
        return future


def _is_cancellation(error: object) -> bool:
    return error is asyncio.CancelledError or isinstance(error, asyncio.CancelledError)
