"""Deadlines: how much time the current call has left, and how user code can shorten it.

A deadline is an absolute time on the event loop's clock. It belongs to the current call
(`ports.context.Call`) and is inherited by all nested calls. It is sent over the wire as the remaining time,
so the clocks of different machines are never compared.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from ..errors import InvalidArgument
from ..ports.context import CURRENT, enter, is_detached, leave
from ..ranges import in_seconds
from .synchronous import has_loop
from .synchronous.presence import detached_time, join_only_app
from .threads import ProgramThreads


@contextmanager
def deadline(seconds: float | timedelta) -> Iterator[float]:
    """Limit the calls inside the `with` block to `seconds` in total. An earlier deadline still applies.

    Yields the deadline as a time on the event loop's clock. The deadline limits calls to other nodes, and
    waiting for runs and locks: a call that would start after it raises `DeadlineExceeded`. Other code that
    waits is not interrupted; use `asyncio.timeout` for that.
    """
    seconds = in_seconds(seconds)
    if not 0 <= seconds < float("inf"):
        raise InvalidArgument(f"a deadline must be a finite number of seconds from now, got {seconds!r}")
    join_only_app()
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
    """Return the seconds that the current call has left (at least 0), or None if it has no deadline."""
    here = CURRENT.get(None)
    if here is None or here.deadline is None:
        return None
    return max(here.deadline - _now(), 0.0)


def _now() -> float:
    """Return the time of the node's event loop. Also works on a thread."""
    here = CURRENT.get(None)
    if has_loop() or here is None or is_detached(here):
        return detached_time()
    return here.bindings[ProgramThreads].loop.time()
