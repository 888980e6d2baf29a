"""Finds runs, on either kind of storage."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing

from ..errors import InvalidArgument
from .client import Runs
from .filters import Filter, RunFilter, parse_filter
from .ready_queues import Need, ReadyQueue
from .state import RunRecord
from .storage import PAGE, TimedRun

__all__ = ["checked_filter", "due_runs", "find_runs", "waiting_since"]


async def find_runs(
    runs: Runs, wanted: Filter, *, limit: int = 100, may: Callable[[RunRecord], bool] = lambda _run: True
) -> list[RunRecord]:
    """Return up to `limit` matching runs that `may` accepts. The latest start comes first."""
    found: list[RunRecord] = []
    async with aclosing(runs.storage.find(wanted, min(limit, PAGE))) as matches:
        async for page in matches:
            found.extend(run for run in page if may(run))
            if len(found) >= limit:
                break
    return found[:limit]


def checked_filter(runs: Runs, given: RunFilter, after: str = "") -> Filter:
    """Return the filter that a user has given. Raises `InvalidArgument`."""
    wanted = parse_filter(given, now=runs.clock.time(), after=after)
    if wanted.arguments and runs.payload_hook.is_active:
        raise InvalidArgument(
            "the app's payload codec hides the arguments, so runs cannot be searched by them",
            hint="start runs with attributes, and search by those",
        )
    return wanted


async def due_runs(runs: Runs, now: float, limit: int) -> list[TimedRun]:
    """Return the first runs whose timer or timeout is due."""
    due: list[TimedRun] = []
    async with aclosing(runs.storage.timers(runs.clock)) as pages:
        async for timers in pages:
            due.extend(timer for timer in timers if timer.time <= now)
            if len(due) >= limit:
                break
    return due[:limit]


async def waiting_since(runs: Runs, queue: str, limit: int) -> list[float]:
    """Return since when each of the first `limit` runs has waited for a slot in `queue`.

    If `queue` is empty, this is about the runs that wait for a node, and are in no queue or unroutable.
    """
    ready_queues = [ReadyQueue(Need.SLOT, queue)]
    if not queue:
        ready_queues = [ready for ready in await runs.storage.ready_queues() if not ready.queue]
    since: list[float] = []
    for ready in ready_queues:
        since.extend(run.time for run in await runs.storage.queued(ready, limit))
    return sorted(since)[:limit]
