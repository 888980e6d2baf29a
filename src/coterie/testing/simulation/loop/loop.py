"""asyncio's own event loop on a virtual clock.

Only the scheduling of callbacks differs from asyncio's ordinary loop: `_run_once` and the
`call_*` methods. Transports, servers, TLS and `sock_*` are asyncio's own code; see `network.loop`.

Time moves only when nothing is left to do at the present moment, and then at once to the next timer,
so an hour of waiting costs nothing. Each pass over the ready callbacks takes `PASS_S` of virtual
time, as it would on a real machine, so that a loop which spins on `sleep(0)` sees time pass.

Each callback runs in a `ProcessScope`, and so do the callbacks that it schedules. This lets one loop run many
hosts: the scope of a killed process drops its callbacks, and the scope of a paused process holds them back.
Callbacks run in the order in which they were scheduled. If `schedule` is set, the ready callbacks of
different scopes are interleaved at random. Within a scope they stay first in, first out, as asyncio requires.
"""

import asyncio
import contextvars
import logging
import math
import selectors
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from typing import Any

from ..errors import BudgetExhausted, Deadlock, Refused
from ..tape import Stream
from ..trace import Trace
from .scope import (
    ARGS,
    CALLBACK,
    CONTEXT,
    ORDER,
    SCOPE,
    WHEN,
    ProcessScope,
    ScopedHandle,
    SimulatedTask,
    TimerHandle,
)
from .tasks import describe_waiting

EPOCH_S = 1_767_225_600.0
"""The default start date of a simulation: 2026-01-01 00:00:00 UTC, in seconds since 1970."""
PASS_S = 10e-6
"""The virtual seconds that one pass over the ready callbacks takes."""

_log = logging.getLogger("coterie.testing.simulation")
_current_context = contextvars.copy_context


class VirtualLoop(asyncio.SelectorEventLoop):
    """Runs callbacks, timers and tasks in virtual time, each in the scope that scheduled it."""

    virtual_time: bool = True
    """Tells nodes not to sample their metrics: a simulated month would take millions of samples."""
    _ready: deque[ScopedHandle]
    _scheduled: list[TimerHandle]
    _stopping: bool

    def __init__(self, *, max_events: int = 1 << 62, trace: Trace | None = None) -> None:
        super().__init__(selectors.SelectSelector())  # The selector is never polled.
        self.trace: Trace = trace or Trace()
        self.world: ProcessScope = ProcessScope("world")
        """The scope of the code that runs outside all hosts: the test itself, and the network."""
        self.scope: ProcessScope = self.world
        """The scope of the callback that runs now."""
        self.events: int = 0
        """How many callbacks have run."""
        self.max_events = max_events
        self.end_s: float = float("inf")
        """The limit on virtual time. Advancing to a later timer raises `BudgetExhausted`."""
        self.epoch_s: float = EPOCH_S
        """The true wall-clock time at virtual time 0, in seconds since 1970."""
        self.jumped_s: float = 0.0
        """The total virtual time that `jump` has skipped."""
        self.schedule: Stream | None = None
        """If set, the random stream that interleaves the ready callbacks of different processes."""
        self.unhandled: list[dict[str, Any]] = []
        """The contexts of exceptions that nobody caught, each with the name of its `scope`."""
        self.on_exit: Callable[[ProcessScope, BaseException], object] | None = None
        """Called when a simulated process raises `SystemExit` or `KeyboardInterrupt`, to end that process."""
        self.threads: dict[Any, None] = {}
        """Each `SimulatedThread` that has not ended, in order."""
        self.has_turn: Any = None
        """The `SimulatedThread` that is running now, or None."""
        self.refusals: list[Refused] = []
        """The errors for operations that could not be simulated, including errors that a program caught."""
        self._world_context = contextvars.copy_context()
        self._world_context.run(SCOPE.set, self.world)
        self._now = 0.0
        self._cancelled_timers = 0
        self._order = 0
        self._hash = 0
        self._tasks_named = 0
        self._generators: dict[int, ProcessScope] = {}
        self._handlers: dict[ProcessScope, Callable[..., object] | None] = {}
        self._factories: dict[ProcessScope, Any] = {}

    # Time and scheduling.

    def time(self) -> float:
        return self._now

    def call_soon[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> Any:
        self._order = order = self._order + 1
        if context is None:
            context = _current_context()
            scope = self.scope
        else:
            # A callback belongs to the process of its context, and not to whoever completes the future.
            scope = context.get(SCOPE) or self.scope
        handle = ScopedHandle((0.0, order, callback, args, context, scope))
        self._ready.append(handle)
        return handle

    def call_soon_threadsafe[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> Any:
        """Like `call_soon`. No lock is needed, because the loop is blocked while a simulated thread runs."""
        if context is not None and SCOPE not in context:
            context = context.copy()
            context.run(SCOPE.set, self.scope)
        return self.call_soon(callback, *args, context=context)

    def jump(self, seconds: float) -> None:
        """Advance the clock by `seconds` at once. Overdue timers then fire soon, in their original order.

        Timers that were due within 0.1 s keep their delay, so that a response in flight still arrives before
        its timeout. Longer delays shrink logarithmically: ten minutes become a second.
        """
        began = self._now
        self._now += seconds
        self.end_s += seconds
        self.jumped_s += seconds
        for timer in self._scheduled:
            in_s = timer[WHEN] - began
            soon_s = in_s if in_s < 0.1 else 0.1 * (1 + math.log(10 * in_s))
            timer[WHEN] = max(timer[WHEN], self._now + soon_s)
        heapify(self._scheduled)

    def timers(self) -> list[TimerHandle]:
        """Return the timers that have yet to fire."""
        return [timer for timer in self._scheduled if not timer.cancelled()]

    def call_later[*Ts](
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> Any:
        return self.call_at(self._now + delay, callback, *args, context=context)

    def call_at[*Ts](
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> Any:
        self._order = order = self._order + 1
        if context is None:
            context = _current_context()
            scope = self.scope
        else:
            scope = context.get(SCOPE) or self.scope
        handle = TimerHandle((when, order, callback, args, context, scope, self))
        heappush(self._scheduled, handle)
        return handle

    def call_in_world(self, when: float, callback: Callable[..., object], *args: object) -> TimerHandle:
        """Schedule `callback` at `when` outside all hosts, so that no kill or pause affects it."""
        timer: TimerHandle = self.call_at(when, callback, *args, context=self._world_context)
        return timer

    @contextmanager
    def within(self, scope: ProcessScope) -> Generator[None]:
        """Run a block of code as if it belonged to `scope`. The block may not wait."""
        before = self.scope
        self.scope = scope
        token = SCOPE.set(scope)
        try:
            yield
        finally:
            SCOPE.reset(token)
            self.scope = before

    def push(self, handle: ScopedHandle) -> None:
        """Queue a callback that was held back while its process was paused or slow."""
        self._ready.append(handle)

    def run_now(self, handle: ScopedHandle) -> None:
        """Run a callback of a slowed process immediately, in that process's scope."""
        if handle[CALLBACK] is None:
            return
        before = self.scope
        self.scope = handle.scope
        self.trace.mix(handle[ORDER])
        self.events += 1
        try:
            handle[CONTEXT].run(handle[CALLBACK], *handle[ARGS])
        except BaseException as error:  # noqa: BLE001 - as in the loop itself
            self.callback_failed(error, handle)
        finally:
            self.scope = before

    def timer_cancelled(self) -> None:
        """Count a cancelled timer, and purge the heap once most of its timers are cancelled."""
        self._cancelled_timers += 1
        if self._cancelled_timers > 100 and self._cancelled_timers * 2 > len(self._scheduled):
            self._scheduled[:] = [timer for timer in self._scheduled if timer[CALLBACK] is not None]
            heapify(self._scheduled)
            self._cancelled_timers = 0

    def next_order(self) -> int:
        """Return the next sequence number. These order and identify objects the same way in every run."""
        self._order += 1
        return self._order

    def digest(self) -> str:
        """Return the hash of all that has happened so far, as 16 hexadecimal digits."""
        both = hash((self._hash, self.trace.hash, self.events))
        return f"{both & 0xFFFF_FFFF_FFFF_FFFF:016x}"

    # Futures and tasks.

    def create_task[T](
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: contextvars.Context | None = None,
        **options: object,
    ) -> asyncio.Task[T]:
        if self.is_closed():
            raise RuntimeError("Event loop is closed")
        factory = self._factories.get(self.scope) if self._factories else None
        if context is not None:
            options["context"] = context
        if factory is None:
            return self.new_task(coro, name=name, **options)
        made: asyncio.Task[T] = factory(self, coro, **options)
        if name is not None:
            made.set_name(str(name))
        return made

    def new_task[T](
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        **options: object,
    ) -> asyncio.Task[T]:
        """Create a task in the current process, bypassing any task factory as `asyncio.Task` does."""
        if name is None:
            self._tasks_named += 1
            name = f"Task-{self._tasks_named}"
        return SimulatedTask(coro, self.scope, loop=self, name=str(name), **options)

    def set_task_factory(self, factory: Any) -> None:
        self._factories[self.scope] = factory

    def get_task_factory(self) -> Any:
        return self._factories.get(self.scope)

    # Running.

    def run_until_complete(self, future: Any) -> Any:
        # Tasks inherit the context, and so belong to the world.
        return self._world_context.copy().run(super().run_until_complete, future)

    def _run_once(self) -> None:
        """Run callbacks until the loop is stopped.

        This is the hot path, so it indexes handles by literal numbers. `ScopedHandle` lists the fields.
        """
        ready = self._ready
        timers = self._scheduled
        mixed = self._hash
        try:
            while not self._stopping:
                if self.events > self.max_events:
                    self._exhausted()
                if ready:
                    self._now = now = self._now + PASS_S
                else:
                    now = self._advance()
                while timers and timers[0][0] <= now:
                    ready.append(heappop(timers))
                if self.schedule is not None and len(ready) > 1:
                    self._interleave(self.schedule)
                mixed = hash((mixed, now))
                for _ in range(len(ready)):
                    handle = ready.popleft()
                    callback = handle[2]
                    if callback is None:
                        continue
                    self.scope = scope = handle[5]
                    if scope.gate is not None:
                        scope.gate(scope, handle)
                        continue
                    mixed = hash((mixed, handle[1]))
                    self.events += 1
                    try:
                        handle[4].run(callback, *handle[3])
                    except BaseException as error:  # noqa: BLE001 - as asyncio does: a callback harms no other
                        self.callback_failed(error, handle)
        finally:
            self._hash = mixed
            self.scope = self.world

    def _advance(self) -> float:
        """Move the clock to the next timer and return the time."""
        timers = self._scheduled
        while timers and timers[0][CALLBACK] is None:
            heappop(timers)
            self._cancelled_timers = max(0, self._cancelled_timers - 1)
        if not timers:
            waiting = describe_waiting(self)
            raise Deadlock(
                f"deadlock at {self._now:.6f} s: nothing can run, but tasks are still waiting:\n{waiting}",
                hint="they wait for an event that no task, timer or packet can bring any more",
            )
        when = timers[0][0]
        if when > self.end_s:
            raise BudgetExhausted(
                f"the universe did not end within {self.end_s:g} virtual seconds; its tasks:\n"
                + describe_waiting(self)
            )
        self._now = max(self._now, when)
        return self._now

    def _exhausted(self) -> None:
        raise BudgetExhausted(
            f"the universe used more than {self.max_events:,} events in {self._now:.3f} s; its tasks:\n"
            + describe_waiting(self),
            hint="look for a busy loop, or raise max_events",
        )

    def _interleave(self, stream: Stream) -> None:
        """Shuffle the ready callbacks of different processes, keeping the order within each process."""
        ready = self._ready
        queues: dict[ProcessScope, deque[ScopedHandle]] = {}
        for handle in ready:
            queues.setdefault(handle.scope, deque()).append(handle)
        if len(queues) < 2:
            return
        ready.clear()
        waiting = list(queues.values())
        while waiting:
            index = stream.below(len(waiting))
            ready.append(waiting[index].popleft())
            if not waiting[index]:
                del waiting[index]

    # Exceptions that nobody caught.

    def callback_failed(self, error: BaseException, handle: ScopedHandle) -> None:
        """Report an exception from a callback. `SystemExit` and `KeyboardInterrupt` end its process."""
        if isinstance(error, (SystemExit, KeyboardInterrupt)):
            if self.on_exit is None or handle.scope is self.world:
                raise error
            self.on_exit(handle.scope, error)
            return
        self.call_exception_handler(
            {"message": f"Exception in callback {handle[CALLBACK]!r}", "exception": error, "handle": handle}
        )

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        handler = self._handlers.get(self.scope)
        if handler is None:
            self.default_exception_handler(context)
            return
        try:
            handler(self, context)
        except Exception as error:  # noqa: BLE001 - a handler's fault is reported like any other
            self.default_exception_handler(
                {"message": "Unhandled error in exception handler", "exception": error}
            )

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Keep an exception that nobody caught, and log it as asyncio does."""
        self.unhandled.append({**context, "scope": self.scope.name, "time_s": self._now})
        message = context.get("message") or "Unhandled exception in event loop"
        _log.error(
            "error in the event loop of %s: %s", self.scope.name, message, exc_info=context.get("exception")
        )

    def set_exception_handler(self, handler: Callable[..., object] | None) -> None:
        self._handlers[self.scope] = handler

    def get_exception_handler(self) -> Callable[..., object] | None:
        return self._handlers.get(self.scope)

    # Generators that are dropped half-way.

    def _asyncgen_firstiter_hook(self, generator: AsyncGenerator[object, Any]) -> None:
        self._generators[id(generator)] = self.scope

    def _asyncgen_finalizer_hook(self, generator: AsyncGenerator[object, Any]) -> None:
        """Close an abandoned async generator in the process that started it."""
        scope = self._generators.pop(id(generator), self.world)
        if not self.is_closed():
            with self.within(scope):
                self.call_soon(self.create_task, generator.aclose())

    # The loop never blocks on a selector, so it needs no wakeup pipe.

    def _make_self_pipe(self) -> None: ...

    def _close_self_pipe(self) -> None: ...
