"""The runs that have waited longest, for `coterie doctor`. It reads one page of each index."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from ...errors import NotFound
from ...work.workflows import Queue, Runs, Status
from ...work.workflows.keys import path_in_index, waits_since
from ...work.workflows.records import ASIDE, RunHead
from ...work.workflows.workload import ASYNC, PACE, THREADS, WORKERS

__all__ = ["Backlog", "backlogs"]

_LATELY_S = 30.0
_MAX_ARRIVALS = 5000


class Backlog(NamedTuple):
    """The runs of one workflow that wait in one queue or pool; or, without one, only for a node."""

    queue: str
    first: RunHead
    runs: int
    waited_s: float
    still_s: float
    """For how long no node has begun or ended a run of the queue, beyond what its rate demands."""
    begun_per_s: float = 0.0
    """How many runs of the queue the nodes have lately begun."""
    arrived_per_s: float = 0.0
    """At least so many have lately joined it, and still wait. Only known for a named queue."""


async def backlogs(runs: Runs, now: float, limit: int) -> list[Backlog]:
    """Return the backlogs among the first `limit` runs of each queue and pool, and of those that are due."""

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
                    arrived = await arrivals(oldest) if declared and waited_s > _LATELY_S else 0
                    found.append(
                        Backlog(
                            queue, head, len(indexes), waited_s, still_s, begun_per_s, arrived / _LATELY_S
                        )
                    )
        return found

    async def arrivals(index: str) -> int:
        """Count the latest runs that have the same queue, priority and key as the one of an index entry."""
        prefix = index.rsplit("/", 3)[0] + "/"
        return len(
            (
                await runs.store.scan(prefix, after=f"{prefix}{now - _LATELY_S:017.6f}", limit=_MAX_ARRIVALS)
            ).entries
        )

    queues = [*runs.runtime.app.declared(Queue), ASYNC, THREADS, WORKERS]
    answers = (await PACE.ask_all(runs.runtime, queues)).answered.values()
    still = [min((each[at][0] for each in answers), default=0.0) for at in range(len(queues))]
    begun = [sum(each[at][1] for each in answers) for at in range(len(queues))]
    keys = runs.keys
    others = (
        read("", 0.0, 0.0, prefix) for prefix in (keys.timers, keys.ready_queue("~"), keys.ready + ASIDE)
    )
    return list(chain(*await asyncio.gather(*others, *map(read, queues, still, begun))))
