"""Reacts to the signals that stop a process, at times when no other handler would."""

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager

_BLOCKED_S = 5.0
"""How long the event loop may take to react to a second signal."""


def obey_sigterm() -> None:
    """Let SIGTERM end a container's first process, as it ends any other.

    The kernel sends PID 1 no signal that lacks a handler. The real handler comes only after the imports.
    """
    if os.getpid() == 1 and _is_main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))


def is_handled(number: int) -> bool:
    """Return whether this thread has a handler for a signal, as that of a server has for SIGTERM."""
    return _is_main_thread() and callable(signal.getsignal(number))


def exit_if_blocked(loop: asyncio.AbstractEventLoop, number: int) -> None:
    """End the process with the status of the signal `number`, unless `loop` runs again soon."""

    def exit_now() -> None:
        os.write(2, b"stopping without a clean-up, because the event loop is blocked\n")
        os._exit(128 + number)

    timer = threading.Timer(_BLOCKED_S, exit_now)
    timer.daemon = True
    timer.start()
    loop.call_soon_threadsafe(timer.cancel)


@contextmanager
def on_stop_signal(hurry: Callable[[int], object]) -> Generator[None]:
    """Call `hurry` with a signal during the `with` block, in which a server waits for its node.

    The server's own handlers would not end that wait.
    """
    with ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
            if is_handled(number):
                previous = signal.signal(number, lambda received, _: hurry(received))
                stack.callback(signal.signal, number, previous)
        yield


@contextmanager
def sharing_stop_signals(stop: Callable[[], object]) -> Generator[None]:
    """Call `stop` for a signal while a server waits for its node to start. The server gets it afterwards."""
    received: list[int] = []

    def on_signal(number: int) -> None:
        received.append(number)
        stop()

    try:
        with on_stop_signal(on_signal):
            yield
    finally:
        for number in received:
            signal.raise_signal(number)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
