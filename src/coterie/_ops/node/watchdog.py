"""Notices that a node's event loop is blocked, which nothing on that loop can do.

A thread counts its own ticks between two signs of life. So time in which the whole process stands still, as
on a sleeping laptop, does not count. Nor can the thread run while C code holds the interpreter's lock.
"""

import asyncio
import logging
import os
import sys
import threading
from contextlib import suppress
from pathlib import Path

from coterie._core.concurrency.native import start_thread
from coterie._core.concurrency.stacks import Stack, place_of, stack_of_thread

_log = logging.getLogger("coterie.node")

_TICK_S = 1.0
_LOG_AFTER_S = 10.0
_MIN_EXIT_AFTER_S = 30.0
_EXIT_STATUS = 75
"""`EX_TEMPFAIL` of sysexits.h."""
_DEBUGGERS = ("bdb", "pdb", "pydevd")


class LoopWatchdog:
    """Watches the running loop from `start` until `stop`."""

    def __init__(self, lease_s: float) -> None:
        self.may_exit: bool = False
        """Whether the process is the node's own. It then exits, so that its supervisor restarts it."""
        self._exit_after_s = max(2 * lease_s, _MIN_EXIT_AFTER_S)
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._has_answered = True
        self._stopped = threading.Event()

    def start(self) -> None:
        """Begin to watch."""
        start_thread(self._watch, "coterie-watchdog")

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()

    def _answer(self) -> None:
        self._has_answered = True

    def _watch(self) -> None:
        ticks = 0
        with suppress(RuntimeError):  # The loop was closed without its node.
            while not self._stopped.wait(_TICK_S):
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
        if self.may_exit and ticks * _TICK_S >= self._exit_after_s:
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
