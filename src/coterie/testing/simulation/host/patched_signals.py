"""Replacements for `signal` and `os.kill`, which deliver signals only within a simulated host."""

import errno
import math
import os
import signal
from collections.abc import Callable

from ..errors import os_error, refuse
from .environment import Environment
from .patches import Patches, Replacement
from .process import Process, ProcessState


def patch(patches: Patches) -> None:
    """Let a program send and handle the signals of its host."""
    patches.simulate(signal, {name: _on_host(act) for name, act in _SIGNALS.items()})
    patches.simulate(os, {name: _on_host(act) for name, act in _PROCESSES.items()})


def _on_host(act: Callable[..., object]) -> Replacement:
    """Return a replacement that calls `act` on simulated hosts, and the original in the test's own code."""

    def replacement(
        here: Environment, original: Callable[..., object], *args: object, **options: object
    ) -> object:
        if isinstance(here, Process):
            return act(here, *args, **options)
        return original(*args, **options)

    return replacement


def _signal(here: Process, number: int, handler: object) -> object:
    if number in {signal.SIGKILL, signal.SIGSTOP}:
        raise os_error(errno.EINVAL)
    before = here.handler(number)
    here.signals[int(number)] = handler
    return before


def _kill(here: Process, pid: int, number: int) -> None:
    """Signal the process `pid` of the host, or all of them: each host is one process group."""
    targets = [each for each in here.host.running if pid in {0, -1} or abs(pid) == each.pid]
    if not targets:
        raise os_error(errno.ESRCH)
    for process in targets:
        if number:
            process.signal(number, at_once=process is here)
    if not here.alive:
        raise SystemExit  # Nothing of the program is to run from here on.


def _exit(here: Process, status: int) -> None:
    if status:
        here.error = SystemExit(status)
    here._end(ProcessState.ENDED)
    raise SystemExit


def _alarm(here: Process, seconds: float) -> int:
    return math.ceil(here.set_alarm(seconds))


def _timer(here: Process, which: int, seconds: float, interval: float = 0.0) -> tuple[float, float]:
    if which != signal.ITIMER_REAL or interval:
        raise refuse("a CPU-time timer or a repeating timer", "use signal.alarm, or a task")
    return here.set_alarm(seconds), 0.0


def _wait(here: Process, *_args: object) -> None:
    raise refuse("waiting for a signal", "it would stop every host; use loop.add_signal_handler")


def _ignore(here: Process, *_args: object) -> set[int]:
    """Signals are never blocked, and interrupt no system call."""
    return set()


_SIGNALS: dict[str, Callable[..., object]] = {
    "signal": _signal,
    "getsignal": lambda here, number: here.handler(number),
    "raise_signal": lambda here, number: _kill(here, here.pid, number),
    "pthread_kill": lambda here, _thread, number: _kill(here, here.pid, number),
    "alarm": _alarm,
    "setitimer": _timer,
    "set_wakeup_fd": lambda here, *_args, **_options: -1,
    **dict.fromkeys(("pause", "sigwait", "sigwaitinfo", "sigtimedwait"), _wait),
    **dict.fromkeys(("siginterrupt", "pthread_sigmask"), _ignore),
}
_PROCESSES: dict[str, Callable[..., object]] = {
    "kill": _kill,
    "killpg": _kill,
    "_exit": _exit,
    "abort": lambda here: _kill(here, here.pid, signal.SIGABRT),
    "getpid": lambda here: here.pid,
    "getppid": lambda here: 1,
    "getpgrp": lambda here: here.pid,
    "getpgid": lambda here, _pid: here.pid,
}
