"""Sockets, locks and signal handlers that a forked child must not keep.

A child that a process pool forks has a copy of every open descriptor. While the child lives, its parent's
ports stay bound and its connections open, even if the parent has died. So the child closes its copies.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Iterable
from contextlib import suppress

__all__ = [
    "keep_from_children",
    "keep_signals_from_children",
    "keep_transport_from_children",
    "own_descriptor",
    "return_to_children",
]

_kept: set[int] = set()
"""Global because a fork copies the whole process."""
_transports: list[asyncio.BaseTransport] = []
_signals: set[int] = set()
_forking = threading.local()


def keep_from_children(descriptor: int) -> None:
    """Have every child that is forked from now on close its copy of `descriptor`."""
    _kept.add(descriptor)


def return_to_children(descriptor: int) -> None:
    """Undo `keep_from_children`: call it before `descriptor` is closed, since its number is used again."""
    _kept.discard(descriptor)


def own_descriptor(transport: asyncio.BaseTransport) -> int:
    """Keep the socket of `transport` from children, and return its descriptor for `return_to_children`."""
    socket = transport.get_extra_info("socket")
    descriptor = -1 if socket is None else socket.fileno()
    keep_from_children(descriptor)
    return descriptor


def keep_transport_from_children(transport: asyncio.BaseTransport) -> None:
    """Keep the socket of `transport` from children until it is closed, by whomever.

    This is for the few connections of client libraries, which do not say when they close one.
    """
    _transports[:] = [each for each in _transports if not each.is_closing()]
    _transports.append(transport)


def keep_signals_from_children(numbers: Iterable[int]) -> None:
    """Have every child that is forked from now on treat these signals as a new Python process does.

    Otherwise a child would ignore them, and report them to its parent's event loop through the wakeup socket.
    """
    _signals.update(numbers)


def _block_signals() -> None:
    """Delay a signal that is sent to a new child until the child has reset its handlers."""
    _forking.blocked = _signals - signal.pthread_sigmask(signal.SIG_BLOCK, _signals) if _signals else ()


def _unblock_signals() -> None:
    if _forking.blocked:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _forking.blocked)


def _reset_signals_in_child() -> None:
    if _signals:
        signal.set_wakeup_fd(-1)
    for number in _signals:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _signals.clear()
    _unblock_signals()


def _close_in_child() -> None:
    for transport in _transports:
        if not transport.is_closing():
            own_descriptor(transport)
    _transports.clear()
    nothing = os.open(os.devnull, os.O_RDWR)
    for descriptor in _kept:
        with suppress(OSError):
            # Replaced, not closed: the child has copies of the objects that will close this number, too.
            os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)
    _kept.clear()


os.register_at_fork(after_in_child=_close_in_child)
os.register_at_fork(
    before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_signals_in_child
)
