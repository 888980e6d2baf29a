"""Finds and counts runs through their index entries."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import aclosing

import msgspec

from ..storage.reading import pages
from .client import Runs
from .keys import RunKeys, path_in_index, waits_since
from .ready_queues import Need, ReadyQueue
from .state import UNFINISHED, RunRecord, Status

__all__ = ["Filter", "count_runs", "find_runs", "runs_in_pages", "waiting_since"]

_PAGE = 500


class Filter(msgspec.Struct, frozen=True, kw_only=True):
    """The criteria for selecting runs."""

    statuses: tuple[Status, ...] = UNFINISHED
    workflow: str = ""
    """A workflow, or one version of it: `checkout@1`."""
    attributes: Mapping[str, str] = {}
    """Attributes that a run must have been started with."""
    search: str = ""
    """A string that the run's path must contain."""
    queue: str = ""

    def matches_path(self, path: str) -> bool:
        """Return whether the run with this path can match the filter."""
        name = self.workflow.partition("@")[0]
        if name and not path.startswith(f"{name}/"):
            return False
        return self.search in path

    def matches(self, run: RunRecord) -> bool:
        """Return whether a run matches the filter."""
        version = self.workflow.partition("@")[2]
        return (
            run.status in self.statuses
            and self.matches_path(run.path)
            and version in {"", str(run.version)}
            and self.queue in {"", run.routing.queue}
            and self.attributes.items() <= run.request.attributes.items()
        )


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
    """Yield the matching runs in pages of up to 500. No run appears twice, even if its status changes.

    The runs are found through the index for a status or an attribute, so other runs are not scanned.
    """
    seen: set[str] = set()
    for prefix in _index_prefixes(runs.keys, wanted):
        async for paths in _paths_under(runs, prefix):
            candidates = [path for path in paths if wanted.matches_path(path) and path not in seen]
            found = await asyncio.gather(*(runs.get(path) for path in candidates))
            page = [stored.run for stored in found if stored is not None and wanted.matches(stored.run)]
            if page:
                seen.update(run.path for run in page)
                yield page


async def count_runs(runs: Runs, status: Status, *, limit: int) -> Counter[str]:
    """Count the runs that have a status, by workflow, up to `limit` in total. Reads only the index."""
    counts: Counter[str] = Counter()
    async for paths in _paths_under(runs, runs.keys.with_status(status)):
        left = limit - counts.total()
        counts.update(path.partition("/")[0] for path in paths[:left])
        if len(paths) >= left:
            break
    return counts


async def waiting_since(runs: Runs, prefixes: Iterable[str], limit: int) -> list[float]:
    """Return the time since which each run under `prefixes` has been waiting.

    The scan of an index stops once `limit` runs have been found.
    """
    since: list[float] = []
    for prefix in prefixes:
        async for entries in pages(runs.store, prefix, size=1000):
            since.extend(waits_since(entry.key) for entry in entries)
            if len(since) >= limit:
                break
    return since


def _index_prefixes(keys: RunKeys, wanted: Filter) -> list[str]:
    if wanted.attributes:  # One index is enough, because the filter checks the other attributes.
        name = next(iter(wanted.attributes))
        return [keys.attribute(name, wanted.attributes[name])]
    prefixes = []
    for status in wanted.statuses:
        if status is Status.QUEUED and wanted.queue:
            prefixes.append(keys.waiting_for_slot(wanted.queue))
            prefixes.append(keys.waiting_for_room(wanted.queue))
            prefixes.append(keys.unroutable)
            prefixes.append(keys.ready_queue(ReadyQueue(Need.ANY_NODE)))
        else:
            prefixes.append(keys.with_status(status))
    return prefixes


async def _paths_under(runs: Runs, prefix: str) -> AsyncIterator[list[str]]:
    """Yield the paths in the index entries under a prefix, a page at a time."""
    async for entries in pages(runs.store, prefix, size=_PAGE):
        yield [path_in_index(entry.key) for entry in entries]
        await asyncio.sleep(0)  # An embedded engine never yields, and the node has calls to serve.
