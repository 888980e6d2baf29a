"""Hosts and the processes that run on them."""

import asyncio
import contextvars
import enum
import signal
from collections.abc import Callable, Coroutine
from datetime import timedelta
from types import ModuleType
from typing import Any

from coterie._core.ranges import in_seconds

from ..loop.scope import SCOPE, ProcessScope, ScopedHandle, TimerHandle, drop, hold, leak
from ..loop.tasks import pending_tasks
from ..network.loop import SimulationLoop
from ..network.stack import Stack
from .disk import Disk
from .environment import Environment, HostClock
from .files import Files

Main = Callable[..., Coroutine[Any, Any, object]]

_HARMLESS = frozenset({signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH})
"""The signals that do nothing unless a program handles them."""
_STOPPING = frozenset({signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})


class ProcessState(enum.Enum):
    """Whether a process runs, or how it ended."""

    RUNNING = "running"
    PAUSED = "paused"
    ENDED = "ended"
    """The process exited by itself, for example because its main coroutine returned or raised."""
    KILLED = "killed"
    """The process was killed, and had no chance to clean up."""


class Process(Environment):
    """One program on a host, as an operating system sees it.

    It ends as under `asyncio.run`: when the main coroutine has returned, the tasks that it left are
    cancelled and awaited. When it is killed, its tasks stop where they are and are never freed, because
    Python would then run their `finally` blocks.
    """

    def __init__(self, host: Host, number: int, main: Main, args: tuple[object, ...]) -> None:
        """Only Coterie calls this constructor."""
        super().__init__(host.loop.descriptors, host.stack, f"{host.name}/{number}", number)
        self.clock: HostClock = host.clock
        self.files: Files | None = Files(host.disk, host.clock.wall)
        self.host = host
        self.main = main
        self.args = args
        self.state: ProcessState = ProcessState.RUNNING
        self.error: BaseException | None = None
        """The exception that ended the process, if any."""
        self.scope: ProcessScope = ProcessScope(host.name)
        host.loop.environments[self.scope] = self
        self.ended: asyncio.Future[None] = host.loop.create_future()
        self._step_s = 0.0
        self._stepping = False
        self._alarm: TimerHandle | None = None
        self._task: asyncio.Task[Any] | None = None

    def __repr__(self) -> str:
        return f"Process({self.host.name!r}, pid {self.pid}, {self.state.value})"

    @property
    def alive(self) -> bool:
        return self.state in {ProcessState.RUNNING, ProcessState.PAUSED}

    def start(self) -> None:
        """Begin to run the main coroutine."""
        loop = self.host.loop
        context = contextvars.Context()
        context.run(SCOPE.set, self.scope)
        with loop.within(self.scope):
            self._task = loop.create_task(self._run(), name=f"{self.host.name}-main", context=context)

    async def _run(self) -> None:
        try:
            await self.main(*self.args)
        except asyncio.CancelledError:
            pass
        except SystemExit, KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - `World.check_processes` raises it
            self.error = error
        await self._cancel_the_rest()
        self._end(ProcessState.ENDED)

    async def _cancel_the_rest(self) -> None:
        own = asyncio.current_task()
        rest = [task for task in self.tasks() if task is not own]
        for task in rest:
            task.cancel()
        await asyncio.gather(*rest, return_exceptions=True)
        for task in rest:
            if not task.cancelled() and task.exception() is not None:
                context = {"message": "unhandled exception during shutdown", "exception": task.exception()}
                self.host.loop.call_exception_handler({**context, "task": task})

    def tasks(self) -> list[asyncio.Task[Any]]:
        """Return the tasks of this process that have not ended."""
        return [task for task in pending_tasks(self.host.loop) if getattr(task, "scope", None) is self.scope]

    def _end(self, state: ProcessState) -> None:
        """End the process; nothing of it runs from here on. Idempotent."""
        if not self.alive:
            return
        self.state = state
        for task in self.tasks():
            freeze(task)
        self.scope.gate = drop
        if self.files is not None:
            self.files.release_locks()
        for handle in self.scope.backlog:
            leak(handle)
        self.scope.backlog.clear()
        self.host.process_over(self)
        if not self.ended.done():
            self.ended.set_result(None)

    def pause(self) -> None:
        """Suspend the process as SIGSTOP does. Its sockets still receive data."""
        if self.state is ProcessState.RUNNING:
            self.state = ProcessState.PAUSED
            self.scope.gate = hold

    def resume(self) -> None:
        """Resume a paused process. Timers that came due meanwhile fire now."""
        if self.state is ProcessState.PAUSED:
            self.state = ProcessState.RUNNING
            self.scope.gate = None
            self._release()
            self._run_callbacks()

    def slow(self, step_s: float | timedelta) -> None:
        """Run one callback each `step_s` seconds; 0 for full speed."""
        step_s = in_seconds(step_s)
        self._step_s = step_s
        if self.state is ProcessState.RUNNING:
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        """Let the process run callbacks again: throttled if it is slowed, and otherwise at full speed."""
        self.scope.gate = self._throttle if self._step_s else None
        if not self._step_s:
            self._release()

    def _release(self) -> None:
        backlog = self.scope.backlog
        while backlog:
            self.host.loop.push(backlog.popleft())

    def _throttle(self, scope: ProcessScope, handle: ScopedHandle) -> None:
        """Queue a callback of a slowed process, which runs one callback every `_step_s` seconds."""
        scope.backlog.append(handle)
        if not self._stepping:
            self._stepping = True
            self.host.loop.call_in_world(self.host.loop.time() + self._step_s, self._step)

    def _step(self) -> None:
        """Run the next queued callback of a slowed process, and schedule the one after it."""
        backlog = self.scope.backlog
        if self.scope.gate == self._throttle and backlog:
            self.host.loop.run_now(backlog.popleft())
        if self.scope.gate == self._throttle and backlog:
            self.host.loop.call_in_world(self.host.loop.time() + self._step_s, self._step)
        else:
            self._stepping = False

    def handler(self, number: int) -> object:
        """Return what handles a signal, as `signal.getsignal` does."""
        unset = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        return self.signals.get(number, unset)

    def signal(self, number: int, *, at_once: bool = False) -> None:
        """Call the handler of a signal. Without one do what the kernel does, which mostly ends the process.

        `at_once` is for a signal that the program sends to itself: a handler of `signal.signal` runs before
        the call returns.
        """
        handler = self.handler(number)
        if number in _STOPPING and (handler is signal.SIG_DFL or number == signal.SIGSTOP):
            self.pause()
            return
        if number == signal.SIGCONT:
            self.resume()
        if number == signal.SIGKILL or (handler is signal.SIG_DFL and number not in _HARMLESS):
            self._end(ProcessState.KILLED)
        elif handler is signal.default_int_handler and self._task is not None:
            self._later(self._task.cancel)
        elif isinstance(handler, tuple):
            self._later(handler[0], *handler[1])
        elif callable(handler):
            if at_once:
                handler(number, None)
            else:
                self._later(handler, number, None)

    def _later(self, callback: Callable[..., object], *args: object) -> None:
        with self.host.loop.within(self.scope):
            self.host.loop.call_soon(callback, *args)

    def set_alarm(self, seconds: float | timedelta) -> float:
        """Send SIGALRM after `seconds`, or never for 0. Return the remaining time of the previous alarm."""
        seconds = in_seconds(seconds)
        loop = self.host.loop
        before = self._alarm
        left_s = 0.0 if before is None or before.cancelled() else max(0.0, before.when() - loop.time())
        if before is not None:
            before.cancel()
        self._alarm = loop.call_in_world(loop.time() + seconds, self._on_alarm) if seconds else None
        return left_s

    def _on_alarm(self) -> None:
        if self.alive:
            self.signal(signal.SIGALRM)


class Host:
    """A machine: its name, its clocks, its disk, its place in the network, and its processes."""

    def __init__(self, loop: SimulationLoop, name: str, number: int) -> None:
        """Only Coterie calls this constructor."""
        self.loop = loop
        self.name = name
        self.stack: Stack = loop.fabric.attach(name, number)
        self.disk: Disk = Disk(loop.tape._stream(f"disk/{name}"))
        self.clock: HostClock = HostClock(loop)
        self.processes: list[Process] = []
        self.modules: dict[str, ModuleType] = {}
        """This host's own copies of the program's modules."""
        self.path: tuple[str, ...] = ()
        """Folders in which this host looks for its program before it looks in `sys.path`."""

    def __repr__(self) -> str:
        return f"Host({self.name!r}, {self.stack.address}, {self.processes!r})"

    @property
    def running(self) -> list[Process]:
        return [process for process in self.processes if process.alive]

    def process_over(self, process: Process) -> None:
        """Let the kernel close the sockets of a process that has ended."""
        if self.stack.up and not self.running:
            self.stack.process_died()
        elif self.stack.up:
            for sock in [each for each in self.loop.descriptors.open.values() if each.scope is process.scope]:
                sock.abandon()


def freeze(task: asyncio.Task[Any]) -> None:
    """Stop `task` where it is, without running its `finally` blocks."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    leak(task)
