"""Finds the longest-waiting runs for `coterie doctor`, by reading one page of each index."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from coterie._core.errors import NotFound
from coterie._core.runs.client import Runs
from coterie._core.runs.keys import path_in_index, waits_since
from coterie._core.runs.queues import Queue
from coterie._core.runs.state import ASIDE, RunHead, Status
from coterie._core.worker.capacity import ASYNC, PACE, THREADS, WORKERS

__all__ = ["Backlog", "backlogs"]

_RECENT_S = 30.0
_MAX_ARRIVALS = 5000


class Backlog(NamedTuple):
    """The runs of one workflow that wait in one queue or pool, or just for a node if `queue` is empty."""

    queue: str
    first: RunHead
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

    async def read(queue: str, still_s: float, begun_per_s: float, prefix: str = "") -> list[Backlog]:
        page = await runs.store.scan(prefix or runs.keys.ready_queue(queue), limit=limit)
        by_workflow = defaultdict[str, list[str]](list)
        for entry in page.entries:
            if not runs.keys.is_timeout(entry.key) and waits_since(entry.key) <= now:
                by_workflow[path_in_index(entry.key).partition("/")[0]].append(entry.key)
        if (declared := runs.queues.get(queue)) and declared.rate:
            still_s -= 1 / declared.rate.rate
        found = []
        for indexes in by_workflow.values():
            with suppress(NotFound):
                head = await runs.read(path_in_index(oldest := min(indexes, key=waits_since)))
                if head.status is Status.DUE:
                    waited_s = now - max(waits_since(oldest), head.created)
                    arrived = await arrivals(oldest) if declared and waited_s > _RECENT_S else 0
                    found.append(
                        Backlog(
                            queue, head, len(indexes), waited_s, still_s, begun_per_s, arrived / _RECENT_S
                        )
                    )
        return found

    async def arrivals(index: str) -> int:
        """Count the recent runs with the same queue, priority and key as the index entry `index`."""
        prefix, after = runs.keys.ready_since(index, now - _RECENT_S)
        page = await runs.store.scan(prefix, after=after, limit=_MAX_ARRIVALS)
        return len(page.entries)

    queues = [*runs.runtime.app.declared(Queue), ASYNC, THREADS, WORKERS]
    answers = (await PACE.ask_all(runs.runtime, queues)).answered.values()
    still = [min((each[at][0] for each in answers), default=0.0) for at in range(len(queues))]
    begun = [sum(each[at][1] for each in answers) for at in range(len(queues))]
    keys = runs.keys
    others = (
        read("", 0.0, 0.0, prefix) for prefix in (keys.timers, keys.ready_queue("~"), keys.ready + ASIDE)
    )
    return list(chain(*await asyncio.gather(*others, *map(read, queues, still, begun))))
