"""Finds the longest-waiting runs for `coterie doctor`, by reading one page of each index."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from itertools import chain
from typing import NamedTuple

from coterie._core.runs.client import Runs
from coterie._core.runs.keys import path_in_index, waits_since
from coterie._core.runs.queues import Queue
from coterie._core.runs.ready_queues import ASYNC, THREADS, WORKERS, Need, ReadyQueue
from coterie._core.runs.state import PENDING, RunRecord
from coterie._core.worker.capacity import PACE, Pace

__all__ = ["Backlog", "backlogs"]

_RECENT_S = 30.0
_MAX_ARRIVALS = 5000


class Backlog(NamedTuple):
    """The runs of one workflow that wait in one queue or pool, or just for a node if `queue` is empty."""

    queue: str
    first: RunRecord
    runs: int
    waited_s: float
    still_s: float
    """Seconds since any node started or finished a run of the queue, less its rate limit's interval."""
    begun_per_s: float = 0.0
    """How many runs of the queue the nodes have recently started per second."""
    arrived_per_s: float = 0.0
    """A lower bound on recent arrivals per second that are still waiting. Known only for named queues."""


async def backlogs(runs: Runs, now: float, limit: int) -> list[Backlog]:
    """Return the backlogs among the first `limit` runs of each queue, each pool and the other due runs."""
    keys = runs.keys
    prefixes = {name: keys.waiting_for_slot(name) for name in runs.runtime.app.declared(Queue)}
    for pool in (ASYNC, THREADS, WORKERS):
        prefixes[pool] = keys.ready_queue(ReadyQueue(Need.ROOM, pool=pool))
    responses = await PACE.ask_all(runs.runtime, list(prefixes))
    without_pace = (keys.timers, keys.ready_queue(ReadyQueue(Need.ROOM)), keys.unroutable)
    reads = [_read(runs, "", prefix, [], now=now, limit=limit) for prefix in without_pace]
    for number, (name, prefix) in enumerate(prefixes.items()):
        paces = [response[number] for response in responses.answered.values()]
        reads.append(_read(runs, name, prefix, paces, now=now, limit=limit))
    return list(chain(*await asyncio.gather(*reads)))


async def _read(
    runs: Runs, queue: str, prefix: str, paces: list[Pace], *, now: float, limit: int
) -> list[Backlog]:
    page = await runs.store.scan(prefix, limit=limit)
    by_workflow = defaultdict[str, list[str]](list)
    for entry in page.entries:
        if not runs.keys.is_timeout(entry.key) and waits_since(entry.key) <= now:
            by_workflow[path_in_index(entry.key).partition("/")[0]].append(entry.key)
    still_s = min((pace.idle_s for pace in paces), default=0.0)
    begun_per_s = sum(pace.begun_per_s for pace in paces)
    declared = runs.queues.get(queue)
    if declared is not None and declared.rate is not None:
        still_s -= 1 / declared.rate.rate
    found = []
    for indexes in by_workflow.values():
        oldest = min(indexes, key=waits_since)
        stored = await runs.get(path_in_index(oldest))
        if stored is None or stored.run.status not in PENDING:
            continue
        waited_s = now - max(waits_since(oldest), stored.run.request.created)
        arrived_per_s = 0.0
        if declared is not None and waited_s > _RECENT_S:
            after = runs.keys.queued_after(oldest, now - _RECENT_S)
            recent = await runs.store.scan(runs.keys.queued_with(oldest), after=after, limit=_MAX_ARRIVALS)
            arrived_per_s = len(recent.entries) / _RECENT_S
        found.append(Backlog(queue, stored.run, len(indexes), waited_s, still_s, begun_per_s, arrived_per_s))
    return found
