"""Threads: a pool for the program's code on each node, and one for Coterie's own work.

The two never share a thread, so a program that blocks cannot keep its node from the engine. The threads are
daemons: when a node's process ends, the work that it has given up ends with it.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Generator
from concurrent.futures import Executor, Future
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, ParamSpec, TypeAlias, TypeVar
from weakref import WeakSet

from ..errors import Outcome, Overloaded
from .background import backoff_s
from .context import CURRENT

__all__ = [
    "SPARE_THREADS",
    "STARTED",
    "ProgramThreads",
    "Started",
    "Threads",
    "aside",
    "carrying",
    "end_idle_threads",
    "separate_threads",
]

P = ParamSpec("P")
T = TypeVar("T")

_Job: TypeAlias = tuple[Future[Any], Callable[[], object]]

_log = logging.getLogger("coterie.threads")

SPARE_THREADS = 8
"""How many threads a node has beyond those for tasks, so that those cannot starve its methods."""
_IDLE_S = 60.0
_OWN_THREADS = 32
_MAX_WAITING = 100_000
_OVERDUE_S = 5.0
"""After this time, a thread that its attempt has to wait for is worth a warning."""


class Threads(Executor):
    """Runs up to `size` functions at a time. Threads start on demand, and end when they are idle."""

    def __init__(self, size: int, name: str) -> None:
        self.size: int = size
        self.busy: int = 0
        self.is_closed: bool = False
        self._name = name
        self._lock = threading.Lock()
        self._waiting: deque[_Job] = deque()
        self._idle: list[SimpleQueue[_Job | None]] = []

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            if len(self._waiting) >= _MAX_WAITING:
                self._waiting = deque(job for job in self._waiting if not job[0].cancelled())
                if len(self._waiting) > _MAX_WAITING // 2:
                    raise Overloaded(
                        f"too many calls wait for {self.size} threads", outcome=Outcome.NOT_APPLIED
                    )
            self._waiting.append((future, partial(fn, *args, **kwargs)))
            self._dispatch()
        return future

    def resize(self, by: int) -> None:
        """Change how many functions run at a time."""
        with self._lock:
            self.size += by
            self._dispatch()

    def close(self) -> None:
        """Let each thread end as soon as it is idle. This does not wait."""
        with self._lock:
            self.is_closed = True
            while self._idle:
                self._idle.pop().put(None)

    def _dispatch(self) -> None:
        while self._waiting and self.busy < self.size:
            if not self._idle:
                self._idle.append(jobs := SimpleQueue[_Job | None]())
                thread = threading.Thread(target=self._work, args=(jobs,), name=self._name, daemon=True)
                Context().run(thread.start)
            self.busy += 1
            self._idle.pop().put(self._waiting.popleft())

    def _work(self, jobs: SimpleQueue[_Job | None]) -> None:
        while True:
            try:
                if not self._run(jobs.get(timeout=_IDLE_S), jobs):
                    return
            except Empty:
                with self._lock, suppress(ValueError):  # It may have been given a job just now.
                    self._idle.remove(jobs)
                    return

    def _run(self, job: _Job | None, jobs: SimpleQueue[_Job | None]) -> bool:
        if job is None:
            return False
        future, function = job
        tell: Callable[[], object] = future.done
        if future.set_running_or_notify_cancel():
            try:
                tell = partial(future.set_result, function())
            except BaseException as error:  # noqa: BLE001 - whoever awaits it gets it
                tell = partial(future.set_exception, error)
        with self._lock:  # First, so that whoever hears of the result finds the thread free.
            self.busy -= 1
            self._idle.append(jobs)
            self._dispatch()
        tell()
        if self.is_closed:
            self.close()
        return True


class ProgramThreads(Threads):
    """The threads on which one node runs the program's code."""

    def __init__(self, size: int) -> None:
        super().__init__(size, "coterie-program")
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self.pid: int = os.getpid()
        self.serving: set[asyncio.Task[Any] | None] = set()
        """The tasks that one of the threads is waiting for."""
        self.attempts: set[Future[Any]] = set()
        """The functions that have not ended, and that belong to work which would be repeated."""
        self.on_room: Callable[[], None] = lambda: None
        """Called when a thread has lent its place to another; see `lending`."""

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        return self.noted(super().submit(carrying(partial(fn, *args, **kwargs))))

    def noted(self, future: Future[T]) -> Future[T]:
        """Let the attempt that the running code belongs to, if any, last until `future` is done."""
        if (started := STARTED.get()) is not None:
            started.add(self, future)
            self.attempts.add(future)
            future.add_done_callback(self.attempts.discard)
        return future

    def owns_this_thread(self) -> bool:
        """Return whether the running code is on a thread of such a pool."""
        return threading.current_thread().name == self._name

    @contextmanager
    def lending(self) -> Generator[None, None, None]:
        """If a thread waits for the running task, let another take its place: the task may need that one."""
        if not self.serving or asyncio.current_task() not in self.serving:
            yield
            return
        self.resize(1)
        self.on_room()
        try:
            yield
        finally:
            self.resize(-1)


def carrying(function: Callable[[], T]) -> Callable[[], T]:
    """Return `function` as a part of the running execution, if there is one, for another thread to call.

    No other variables of the context are passed on: they may hold connections.
    """
    if (call := CURRENT.get(None)) is None or call.execution is None:
        return function

    def within() -> T:
        token = CURRENT.set(call)
        try:
            return function()
        finally:
            CURRENT.reset(token)

    return within


class Started:
    """The threads that one attempt has started. Nothing can stop them, so it lasts until they end."""

    __slots__ = ("_futures", "_pool")

    def __init__(self) -> None:
        self._futures: set[Future[Any]] = set()
        self._pool: Threads | None = None

    def add(self, pool: Threads, future: Future[Any]) -> None:
        """Note a function that was given to `pool`."""
        self._pool = pool
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)

    @property
    def are_running(self) -> bool:
        """Whether any has not ended, while its node is running."""
        return bool(self._futures) and self._pool is not None and not self._pool.is_closed

    async def outlast(self, within_s: float) -> None:
        """Wait until they have ended, for up to `within_s`. A cancellation takes effect only afterwards."""
        time, polls = asyncio.get_running_loop().time, 0
        began, warned, cancelled = time(), False, None
        while self.are_running and time() < began + within_s:
            if not warned and (warned := time() > began + _OVERDUE_S):
                _log.warning(
                    "an attempt has timed out, failed or was cancelled, but its thread is still running, and "
                    "nothing follows until that ends. A task with process=True can be killed"
                )
            try:
                await asyncio.sleep(backoff_s(polls := polls + 1, first_s=0.001, longest_s=0.1))
            except asyncio.CancelledError as error:
                cancelled = error
        if cancelled is not None:
            raise cancelled


STARTED: ContextVar[Started | None] = ContextVar("coterie_threads", default=None)
"""The threads of the attempt that the running code belongs to."""


_own: dict[int, Threads] = {}
"""By process, since a fork has none of the threads."""


def _own_threads() -> Threads:
    return _own.get(os.getpid()) or _own.setdefault(os.getpid(), Threads(_OWN_THREADS, "coterie"))


def end_idle_threads() -> None:
    """End Coterie's own threads if none is at work. Python warns of a fork while threads are left."""
    if (pool := _own.get(os.getpid())) is not None and not pool.busy:
        threads = [each for each in threading.enumerate() if each.name == "coterie"]
        _own.pop(os.getpid(), pool).close()
        for thread in threads:
            thread.join(0.1)


def aside(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
    """Run a blocking part of Coterie's own work on a thread that the program cannot occupy."""
    return asyncio.get_running_loop().run_in_executor(_own_threads(), partial(function, *args, **kwargs))


class _Noted(Executor):
    """An executor of the program, whose functions count as threads of the attempt that submits them."""

    def __init__(self, executor: Executor, pool: ProgramThreads) -> None:
        self._executor, self._pool = executor, pool

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        return self._pool.noted(self._executor.submit(fn, *args, **kwargs))


def _executor_for(given: Executor | None, function: Callable[..., object]) -> Executor | None:
    """Send `asyncio.to_thread` to the threads of the running node, and look-ups of names to Coterie's."""
    if given is None and "getaddrinfo" in getattr(function, "__name__", ""):
        return _own_threads()
    pool = None if (here := CURRENT.get(None)) is None else here.bindings.get(ProgramThreads)
    is_ours = isinstance(given, Threads) or str(getattr(function, "__module__", "")).startswith("coterie.")
    if pool is None or (given is not None and is_ours):
        return given
    return pool if given is None else _Noted(given, pool)


_separated: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


def separate_threads() -> None:
    """Let the running loop keep the program's threads apart from Coterie's, and note those of attempts."""
    if (loop := asyncio.get_running_loop()) in _separated:
        return
    _separated.add(loop)
    run = loop.run_in_executor

    def run_in_executor(executor: Executor | None, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        return run(_executor_for(executor, func), func, *args)

    vars(loop)["run_in_executor"] = run_in_executor  # A default executor would not see the program's own.
