"""Keeps forked children from holding on to the parent's sockets, locks and signal handlers.

A child that a process pool forks inherits a copy of every open file descriptor. As long as the child lives,
the parent's ports stay bound and its connections stay open, even after the parent has died. So the child
closes its copies. `patches.py` registers the hooks.
"""

import asyncio
import os
import signal
import threading
from collections.abc import Iterable
from contextlib import suppress

_parent_only: set[int] = set()
"""The descriptors that children must close. This is global because a fork copies the whole process."""
_transports: list[asyncio.BaseTransport] = []
_signals: set[int] = set()
_forking = threading.local()


def keep_from_children(descriptor: int) -> None:
    """Make every child that is forked from now on close its copy of `descriptor`."""
    _parent_only.add(descriptor)


def return_to_children(descriptor: int) -> None:
    """Undo `keep_from_children`. Call this before closing `descriptor`, because its number will be reused."""
    _parent_only.discard(descriptor)


def own_descriptor(transport: asyncio.BaseTransport) -> int:
    """Apply `keep_from_children` to the socket of `transport`, and return the socket's descriptor.

    Pass the descriptor to `return_to_children` before closing the transport.
    """
    socket = transport.get_extra_info("socket")
    descriptor = -1 if socket is None else socket.fileno()
    keep_from_children(descriptor)
    return descriptor


def keep_transport_from_children(transport: asyncio.BaseTransport) -> None:
    """Make forked children close the socket of `transport`, for as long as the transport is open.

    This is for the few connections that client libraries own, because a library does not report when it
    closes a connection.
    """
    _transports[:] = [each for each in _transports if not each.is_closing()]
    _transports.append(transport)


def keep_signals_from_children(numbers: Iterable[int]) -> None:
    """Make every child that is forked from now on reset these signals to Python's default handlers.

    Otherwise the child would ignore the signals, and report them to the parent's event loop through the
    wakeup socket.
    """
    _signals.update(numbers)


def block_signals() -> None:
    """Delay a signal that is sent to a new child until the child has reset its handlers."""
    if _signals:
        already_blocked = signal.pthread_sigmask(signal.SIG_BLOCK, _signals)
        _forking.blocked = _signals - already_blocked
    else:
        _forking.blocked = ()


def unblock_signals() -> None:
    """Undo `block_signals`."""
    if _forking.blocked:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _forking.blocked)


def reset_signals_in_child() -> None:
    """Restore Python's default handlers in a new child."""
    if _signals:
        signal.set_wakeup_fd(-1)
    for number in _signals:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _signals.clear()
    unblock_signals()


def close_in_child() -> None:
    """Close a new child's copies of the parent's descriptors."""
    for transport in _transports:
        if not transport.is_closing():
            own_descriptor(transport)
    _transports.clear()
    nothing = os.open(os.devnull, os.O_RDWR)
    for descriptor in _parent_only:
        with suppress(OSError):
            # Redirect the descriptor instead of closing it: the child inherits objects that will close this
            # descriptor number too.
            os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)
    _parent_only.clear()
