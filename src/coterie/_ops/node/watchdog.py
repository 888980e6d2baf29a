"""Notices that a node's event loop is blocked, which nothing on that loop can do.

A thread counts its own ticks between two signs of life. So time in which the whole process stands still, as
on a sleeping laptop, does not count. Nor can the thread run while C code, such as a regular expression,
holds the interpreter's lock. Against that, it keeps resetting a timer that counts only CPU time.
"""

import asyncio
import faulthandler
import logging
import os
import signal
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

from coterie._core.concurrency.native import start_thread
from coterie._core.concurrency.stacks import Stack, place_of, stack_of_thread

_log = logging.getLogger("coterie.node")

_TICK_S = 1.0
_LOG_AFTER_S = 10.0
_MIN_EXIT_AFTER_S = 30.0
_EXIT_STATUS = 75
"""`EX_TEMPFAIL` of sysexits.h."""
_STDERR = 2
_DEBUGGERS = ("bdb", "pdb", "pydevd")


class LoopWatchdog:
    """Watches the running loop from `start` until `stop`. With `may_exit`, it can end the process."""

    def __init__(self, lease_s: float, *, may_exit: bool) -> None:
        self._may_exit = may_exit
        self._has_cpu_timer = False
        self._timer_lock = threading.Lock()
        self._exit_after_s = max(2 * lease_s, _MIN_EXIT_AFTER_S)
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._has_answered = True
        self._stopped = threading.Event()

    def start(self) -> None:
        """Begin to watch."""
        if self._may_exit and signal.getsignal(signal.SIGVTALRM) is signal.SIG_DFL:
            # This handler needs no lock. It prints the stacks, and then lets the signal end the process.
            faulthandler.register(signal.SIGVTALRM, file=_STDERR, chain=True)
            self._has_cpu_timer = True
        self._set_cpu_timer()
        start_thread(self._watch, "coterie-watchdog")

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()
        self._set_cpu_timer()

    def _set_cpu_timer(self) -> None:
        if self._has_cpu_timer:
            # Between two ticks, threads without the interpreter's lock may use all cores.
            limit_s = self._exit_after_s + 2 * _TICK_S * (os.cpu_count() or 1)
            with self._timer_lock:
                signal.setitimer(signal.ITIMER_VIRTUAL, 0 if self._stopped.is_set() else limit_s)

    def _answer(self) -> None:
        self._has_answered = True

    def _watch(self) -> None:
        ticks = 0
        with suppress(RuntimeError), ExitStack() as stack:  # The loop may be closed without its node.
            stack.callback(self.stop)
            while not self._stopped.wait(_TICK_S):
                self._set_cpu_timer()
                if self._has_answered:
                    ticks = 0
                    self._has_answered = False
                    self._loop.call_soon_threadsafe(self._answer)
                elif self._loop.is_closed():
                    return
                elif self._loop.is_running() and not _is_debugged():
                    ticks += 1
                    self._react(ticks)

    def _react(self, ticks: int) -> None:
        if ticks == round(_LOG_AFTER_S / _TICK_S):
            self._report("so this node does nothing. Move blocking code into a plain `def`")
        if self._may_exit and ticks * _TICK_S >= self._exit_after_s:
            self._report("so this node exits")
            self._stopped.wait(_TICK_S)  # Another thread writes the log.
            os._exit(_EXIT_STATUS)

    def _report(self, consequence: str) -> None:
        _log.error(
            "the event loop is blocked at %s, %s", place_of(stack_of_thread(self._thread)), consequence
        )


def _is_debugged() -> bool:
    """Return whether a debugger is attached, or has stopped any thread."""
    if sys.monitoring.get_tool(sys.monitoring.DEBUGGER_ID) is not None:
        return True
    return any(_is_in_debugger(stack_of_thread(thread)) for thread in sys._current_frames())


def _is_in_debugger(stack: Stack) -> bool:
    return any(Path(frame.file).stem.startswith(_DEBUGGERS) for frame in stack)
