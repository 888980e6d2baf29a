"""The deterministic asyncio event loop on which the body of a workflow runs.

The loop has no sockets and no clock of its own. It moves only when `advance` is called for a record of the
run's journal, and then runs callbacks until all tasks wait again. The same records in the same order
therefore always lead to the same state, which is what makes a replay possible.

It uses the four functions that Python documents in "Extending asyncio" for third-party loops and tasks.
"""

import asyncio
import itertools
import logging
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any, Never

from ..concurrency.patches import freeze_garbage_at_exit
from ..runs.exceptions import MustPark

_log = logging.getLogger("coterie.workflows")

_get_running_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio.events._get_running_loop
_set_running_loop = asyncio.events._set_running_loop
_enter_task = asyncio.tasks._enter_task
_leave_task = asyncio.tasks._leave_task

_MAX_CALLBACKS = 1_000_000
"""How many callbacks one record may cause before the body counts as spinning."""
_MAX_REPEATS = 100
"""How many times a callback may reschedule itself before it has to wait for the next record."""
_MAX_THROWS = 100
"""How many times a coroutine may catch `Unloaded` and wait again before the loop gives up on it."""
_MAX_NEW_TASKS = 10_000
"""How many tasks the `finally` blocks of a body may create while it is being unloaded."""

_abandoned: list[object] = []
"""Coroutines that refused to finish. If they were freed, Python would resume them outside their run."""


_IS_INLINE: ContextVar[bool] = ContextVar("coterie_inline_threads", default=False)


@contextmanager
def inline_threads() -> Generator[None]:
    """In the body of a workflow, call functions directly that a library would send to a thread.

    They become part of the body, so each replay calls them again: they must be quick, deterministic and free
    of effects. Outside a body, this changes nothing.
    """
    with _IS_INLINE.set(True):
        yield


class Unloaded(BaseException):
    """Raised in each coroutine of a body when the run is unloaded from memory. This is not a cancellation."""


# asyncio and anyio keep tasks and futures in sets, and iterate over those sets to cancel them. The default
# hash is the memory address, so the order would differ from one replay to the next.


class _Future(asyncio.Future[Any]):
    def __init__(self, loop: DeterministicLoop) -> None:
        self._serial = next(loop.future_serials)
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._serial


class _Task[T](asyncio.Task[T]):
    def __init__(self, coroutine: Coroutine[Any, Any, T], loop: DeterministicLoop, **options: Any) -> None:
        self._serial = next(loop.task_serials)
        super().__init__(coroutine, loop=loop, **options)

    def __hash__(self) -> int:
        return self._serial


class HeldFuture(_Future):
    """A future that can be cancelled only if `on_cancel` returns True.

    If the future refuses, asyncio lets the awaiting task keep waiting, and raises `CancelledError` in that
    task once the future is done. The task therefore gets the cancellation instead of the result.
    """

    def __init__(self, loop: DeterministicLoop, on_cancel: Callable[[], bool] = lambda: False) -> None:
        super().__init__(loop)
        self._on_cancel = on_cancel

    def cancel(self, msg: object = None) -> bool:
        if self.done():
            return False
        return (self.get_loop().is_closed() or self._on_cancel()) and super().cancel(msg)


class _Handle:
    """A scheduled callback. asyncio's own handles would hide the callback's errors from the loop."""

    def __init__(
        self, callback: Callable[..., object], args: tuple[object, ...], context: Context | None
    ) -> None:
        self.callback: Callable[..., object] | None = callback
        self.args: tuple[object, ...] = args
        self.context: Context = copy_context() if context is None else context
        self.repeats = 0

    def cancel(self) -> None:
        self.callback, self.args = None, ()

    def cancelled(self) -> bool:
        return self.callback is None


class Timer(_Handle):
    """A callback that is scheduled for a time. It runs when the loop's owner passes it to `fire`."""

    deadline: float
    is_absolute: bool = False
    """Whether the deadline is a real time. Otherwise the delay counts from when the timer is stored."""
    on_cancel: Callable[[], object] | None = None

    def cancel(self) -> None:
        super().cancel()
        on_cancel, self.on_cancel = self.on_cancel, None
        if on_cancel is not None:
            on_cancel()

    def when(self) -> float:
        """Return the deadline on the loop's clock."""
        return self.deadline


class _WithoutIO(asyncio.AbstractEventLoop):
    """A base class that rejects every event loop method which a subclass does not implement."""

    def fail(self, why: str, cause: BaseException | None = None) -> asyncio.Future[Any]:
        raise NotImplementedError


def _refusal(name: str) -> Callable[..., object]:
    def refuse(loop: _WithoutIO, *_args: object, **_kwargs: object) -> object:
        return loop.fail(
            f"the workflow's body uses I/O or a thread ({name}), which cannot be replayed: do it in a step"
        )

    return refuse


for _name in vars(asyncio.AbstractEventLoop):
    if not _name.startswith("_"):
        setattr(_WithoutIO, _name, _refusal(_name))


class DeterministicLoop(_WithoutIO):
    """An event loop whose clock stands at `now`, in seconds since 1970, until `advance` moves it."""

    def __init__(self, now: float) -> None:
        self.programming_error: MustPark | None = None
        """The first programming error in the workflow's code. Once it is set, the loop runs nothing more."""
        self.tasks: dict[asyncio.Task[object], Context] = {}
        """The unfinished tasks. Strong references keep garbage collection from affecting the outcome."""
        self.has_cancelled_a_task: bool = False
        self.last_finished: asyncio.Task[object] | None = None
        """The task that has returned or raised most recently."""
        self.new_timers: list[Timer] = []
        """The timers that the loop's owner has not collected yet."""
        self.task_serials: itertools.count[int] = itertools.count()
        self.future_serials: itertools.count[int] = itertools.count()
        self.outer: asyncio.AbstractEventLoop | None = None
        """The loop from which `advance` was last called. The simulator uses it to find the current host."""
        self._now = now
        self._generators: list[tuple[AsyncGenerator[object, Never], Context]] = []
        self._closing: list[object] = []
        """The generators that were asked to close. A generator that ignores this must never be resumed."""
        self._ready: deque[_Handle] = deque()
        self._polling: list[_Handle] = []
        self._is_closed = False

    # Methods for the loop's owner.

    def advance[*Ts](self, to: float, action: Callable[[*Ts], object], *args: *Ts) -> None:
        """Move the clock, call `action` with this as the running loop, and then run until all tasks wait."""
        self._now = max(self._now, to)
        outer, hooks = _get_running_loop(), sys.get_asyncgen_hooks()
        task = None if outer is None else asyncio.current_task(outer)
        if outer and task:  # The current task belongs to the thread, not to the loop.
            _leave_task(outer, task)
        self.outer = outer
        _set_running_loop(self)
        sys.set_asyncgen_hooks(self._hold_generator, None)
        try:
            action(*args)
            self._run_until_idle()
        finally:
            sys.set_asyncgen_hooks(*hooks)
            _set_running_loop(outer)
            if outer and task:
                _enter_task(outer, task)

    def fire(self, timer: Timer) -> None:
        """Schedule the callback of a timer that is due."""
        timer.on_cancel = None
        self._ready.append(timer)

    def fail(self, why: str, cause: BaseException | None = None) -> asyncio.Future[Any]:
        """Stop the loop permanently, and return a future that never completes.

        This raises nothing, because the workflow's code could catch the error and continue.
        """
        if self.programming_error is None and not self._is_closed:
            self.programming_error = MustPark(why)
            self.programming_error.__cause__ = cause
        return HeldFuture(self)

    def close_next_generator(self) -> bool:
        """Create a task that closes the newest unfinished async generator. Return False if there is none."""
        while self._generators:
            generator, context = self._generators.pop()
            if _is_unfinished(generator):
                self._closing.append(generator)
                self.create_task(_close(generator), context=context)
                return True
        return False

    def unload(self) -> None:
        """Close all coroutines now. The garbage collector could do so at any time, inside another run."""
        self._is_closed = True
        self.last_finished = None
        if self.tasks or self._generators or self._closing:
            self.advance(self._now, self._unwind_all)

    def _unwind_all(self) -> None:
        ended: list[asyncio.Task[object]] = []
        stubborn: list[asyncio.Task[object]] = []
        for _ in range(len(self.tasks) + len(self._generators) + _MAX_NEW_TASKS):
            is_generator = not self.tasks
            if is_generator and not self.close_next_generator():
                break
            task, context = self.tasks.popitem()
            if self._unwind(task, context, start=is_generator):
                ended.append(task)
            else:
                stubborn.append(task)
        if alive := [*stubborn, *self.tasks, *filter(_is_unfinished, self._closing)]:
            _abandon(alive)
            self._ready.clear()  # Any callback might resume an abandoned coroutine.
            self._polling.clear()
            return
        for task in ended:  # anyio refers to a task until the task's done callbacks have run.
            task.cancel()

    def _unwind(self, task: asyncio.Task[object], context: Context, *, start: bool) -> bool:
        """Raise `Unloaded` at each `await` of a task until it ends. Return False if it does not."""
        coroutine: Any = task.get_coro()
        _enter_task(self, task)
        try:
            # A `finally` block may well fail, because it lacks a step's result.
            with suppress(BaseException):
                if start:
                    context.run(coroutine.send, None)
                for _ in range(_MAX_THROWS):
                    context.run(coroutine.throw, Unloaded())
                return False
            return True
        finally:
            _leave_task(self, task)

    def _run_until_idle(self) -> None:
        """Run callbacks until none is left. A callback that keeps rescheduling itself is deferred.

        Such a callback waits for the next record. anyio cancels in this way: it cancels a task again on every
        iteration until the task has ended, and the task cannot end before a record arrives.
        """
        ready = self._ready
        ready.extend(self._polling)
        self._polling.clear()
        for _ in range(_MAX_CALLBACKS):
            if not ready or (self.programming_error is not None and not self._is_closed):
                return
            handle = ready.popleft()
            if (callback := handle.callback) is None:
                continue
            waiting = len(ready)
            try:
                handle.context.run(callback, *handle.args)
            except (Exception, SystemExit, MustPark) as error:  # noqa: BLE001 - a body must not stop the node
                self.fail(f"the body raised {type(error).__name__}: {error}", error)
            if len(ready) > waiting and ready[-1].callback == callback:
                ready[-1].repeats = (handle.repeats + 1) % _MAX_REPEATS
                if not ready[-1].repeats:
                    self._polling.append(ready.pop())
        self.fail("the workflow's body loops without waiting for a step, a timer or a signal")

    def _on_task_done(self, task: asyncio.Task[object]) -> None:
        self.tasks.pop(task, None)
        if task.cancelled():
            self.has_cancelled_a_task = True
        else:
            self.last_finished = task

    def _hold_generator(self, generator: AsyncGenerator[object, Never]) -> None:
        self._generators.append((generator, copy_context()))

    # Methods for asyncio. The signatures are those of `AbstractEventLoop`, with this module's handles.

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> _Handle:
        handle = _Handle(callback, args, context)
        if _get_running_loop() is self:
            self._ready.append(handle)
        else:
            self.fail(
                "the workflow's body was woken from outside, which cannot be replayed: it shares a lock, "
                "queue or future with a step or with another run. Let the step return a value instead"
            )
        return handle

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> Timer:
        timer = Timer(callback, args, context)
        timer.deadline = when
        self.new_timers.append(timer)
        return timer

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> Timer:
        return self.call_at(self._now + delay, callback, *args, context=context)

    def create_task[T](
        self, coro: Coroutine[Any, Any, T], *, context: Context | None = None, **options: object
    ) -> asyncio.Task[T]:
        context = copy_context() if context is None else context
        task = _Task(coro, self, context=context, **options)
        self.tasks[task] = context
        task.add_done_callback(self._on_task_done)
        return task

    def run_in_executor[*Ts, T](
        self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        if not _IS_INLINE.get():
            return super().run_in_executor(executor, func, *args)

        async def call() -> T:
            return func(*args)

        return self.create_task(call())

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(self)

    def time(self) -> float:
        return self._now

    def is_closed(self) -> bool:
        return self._is_closed

    def is_running(self) -> bool:
        return True

    def get_debug(self) -> bool:
        return False

    def get_task_factory(self) -> None:
        return None

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._is_closed:  # The garbage collector calls this too, so it must not change any state.
            _log.warning(
                "error in the body of a workflow: %s", context["message"], exc_info=context.get("exception")
            )


async def _close(generator: AsyncGenerator[object, Never]) -> None:
    await generator.aclose()


def _is_unfinished(generator: object) -> bool:
    return getattr(generator, "ag_frame", None) is not None


def _abandon(coroutines: list[object]) -> None:
    """Keep coroutines that catch `Unloaded` in an endless loop from ever running again, even at exit."""
    _log.warning(
        "the body of a workflow catches all exceptions in a loop, so its memory cannot be freed. "
        "Write `except Exception:` instead of `except:` or `except BaseException:`"
    )
    if not _abandoned:
        _abandoned.append(_abandoned)  # A frozen reference cycle outlasts the shutdown of the interpreter.
        freeze_garbage_at_exit()
    _abandoned.extend(coroutines)
