"""Reacts to the signals that stop a process, at times when no other handler would."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager

__all__ = ["handles_sigterm", "obey_sigterm", "on_stop_signal"]


def obey_sigterm() -> None:
    """Let SIGTERM end a container's first process, as it ends any other.

    The kernel sends PID 1 no signal that lacks a handler. The real handler comes only after the imports.
    """
    if os.getpid() == 1 and _is_main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))


def handles_sigterm() -> bool:
    """Return whether this thread has a handler for SIGTERM, as that of a server has."""
    return _is_main_thread() and callable(signal.getsignal(signal.SIGTERM))


@contextmanager
def on_stop_signal(hurry: Callable[[], object]) -> Generator[None, None, None]:
    """Call `hurry` for a signal during the `with` block, in which a server waits for its node to stop.

    The server is already shutting down, so its own handlers would ignore the signal.
    """
    with ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
            if _is_main_thread() and callable(signal.getsignal(number)):
                previous = signal.signal(number, lambda *_: hurry())
                stack.callback(signal.signal, number, previous)
        yield


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
