"""Finds runs, on either kind of storage."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from .client import Runs
from .ready_queues import Need, ReadyQueue
from .state import RunRecord
from .storage import Filter, TimedRun

__all__ = ["due_runs", "find_runs", "runs_in_pages", "waiting_since"]


async def find_runs(
    runs: Runs, wanted: Filter, *, limit: int = 100, may: Callable[[RunRecord], bool] = lambda _run: True
) -> list[RunRecord]:
    """Return up to `limit` matching runs that `may` accepts. Finished runs come most recent first."""
    found: list[RunRecord] = []
    async with aclosing(runs_in_pages(runs, wanted)) as matches:
        async for page in matches:
            found.extend(run for run in page if may(run))
            if len(found) >= limit:
                break
    return found[:limit]


async def runs_in_pages(runs: Runs, wanted: Filter) -> AsyncGenerator[list[RunRecord], None]:
    """Yield the matching runs in pages of up to 500. No run appears twice, even if its status changes."""
    seen: set[str] = set()
    async with aclosing(runs.storage.find(wanted)) as pages:
        async for candidates in pages:
            page = [run for run in candidates if wanted.matches(run) and run.path not in seen]
            if page:
                seen.update(run.path for run in page)
                yield page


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
