"""Deadlines: how much time the running call has left, and how a program limits it further.

A deadline is an absolute time of the event loop's clock. It belongs to the running call
(`ports.context.Call`), and all calls made within that one inherit it. It crosses the wire as remaining
time, so the clocks of different machines are never compared.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from ..errors import InvalidArgument
from ..ports.context import CURRENT, current, enter, leave
from ..ports.threads import ProgramThreads
from .synchronous import has_loop

__all__ = ["deadline", "remaining_s"]


@contextmanager
def deadline(seconds: float) -> Iterator[float]:
    """Let the calls within this block take at most `seconds` in all. An earlier deadline still applies.

    Yields the deadline as a time of the loop's clock. It bounds calls to other nodes, and waits for
    runs and locks: a call that would begin after it raises `DeadlineExceeded`. Other code that waits is not
    interrupted: for that there is `asyncio.timeout`.
    """
    if not 0 <= seconds < float("inf"):
        raise InvalidArgument(f"a deadline lies a finite number of seconds ahead, not {seconds!r}")
    until = _now() + seconds
    here = CURRENT.get(None)
    if here is not None and here.deadline is not None and here.deadline < until:
        until = here.deadline
    entered = enter(until)
    try:
        yield until
    finally:
        leave(*entered)


def remaining_s() -> float | None:
    """Return the seconds that the running call has left, at least 0, or None if it has no deadline."""
    here = CURRENT.get(None)
    if here is None or here.deadline is None:
        return None
    return max(here.deadline - _now(), 0.0)


def _now() -> float:
    """Return the time of the node's loop, also in a thread."""
    return (asyncio.get_running_loop() if has_loop() else current().bindings[ProgramThreads].loop).time()
