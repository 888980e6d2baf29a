"""`RunStorage` on an engine that keeps runs in a table. The table's own indexes replace all index entries."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncGenerator, Mapping

from ..cluster.clock import ClusterClock
from ..ports.run_table import HasRunTable, RowFilter, RunTable, Tally, TimedKey
from ..ports.store import Check, Commit, Put, Store
from .columns import describe_run
from .encoding import decode_readable
from .keys import RunKeys
from .ready_queues import ReadyQueue
from .state import RunRecord, Status, encode
from .storage import FIRST_PAGE, PAGE, Assignment, Filter, RunStorage, Slot, TimedRun
from .store_storage import StoreStorage

__all__ = ["TableStorage", "open_storage"]


def open_storage(engine: object, store: Store, app: str) -> RunStorage:
    """Return the implementation that fits the engine behind `store`."""
    if isinstance(engine, HasRunTable):
        return TableStorage(engine.run_table, app)
    return StoreStorage(store, RunKeys(app))


class TableStorage:
    """A `RunStorage`, which documents the methods."""

    def __init__(self, table: RunTable, app: str) -> None:
        self.table: RunTable = table
        self._app = app
        self._keys = RunKeys(app)
        table.describe_with(describe_run)

    def change(self, before: RunRecord | None, version: int, after: RunRecord, *, lease: int = 0) -> Commit:
        key = self._keys.record(after.path)
        return Commit((Put(key, encode(after), lease),), checks=(Check(key, version),))

    def indexes(self, run: RunRecord | None) -> list[str]:
        return []

    async def timers(self, clock: ClusterClock) -> AsyncGenerator[list[TimedRun], None]:
        after = TimedKey("", -math.inf)
        limit = FIRST_PAGE
        while True:
            rows = await self.table.timers(self._app, after=after, limit=limit)
            if rows:
                yield self._timed_runs(rows)
            if len(rows) < limit or rows[-1].time > await clock.now():
                return
            after = rows[-1]
            limit = PAGE

    def _timed_runs(self, rows: list[TimedKey]) -> list[TimedRun]:
        return [TimedRun(self._keys.path_in(row.key), row.time) for row in rows]

    async def owners(self) -> list[str]:
        return await self.table.owners(self._app)

    async def owned_by(self, owner: str) -> list[Assignment]:
        rows = await self.table.owned_by(self._app, owner)
        return [Assignment(self._keys.path_in(row.key), row.has_error, row.note) for row in rows]

    async def ready_queues(self) -> list[ReadyQueue]:
        groups = await self.table.groups(self._app)
        return sorted({ReadyQueue.of_group(group).ready for group in groups})

    async def queued(self, ready: ReadyQueue, limit: int) -> list[TimedRun]:
        return self._timed_runs(await self.table.queued(self._app, ready.group(""), limit=limit))

    async def count_arrivals(self, run: RunRecord, since: float, limit: int) -> int:
        return await self.table.count_queued(
            self._app, ReadyQueue.of(run).group(""), since=since, limit=limit
        )

    async def slots(self, queue: str) -> Mapping[str, Slot]:
        path_in = self._keys.path_in
        rows = await self.table.slots(self._app, queue)
        return {path_in(row.key): Slot(row.queue_key, path_in(row.lender or "")) for row in rows}

    async def find(self, wanted: Filter) -> AsyncGenerator[list[RunRecord], None]:
        task = wanted.workflow.partition("@")[0]
        for status in wanted.statuses:
            conditions = RowFilter(self._app, status, task, wanted.queue, wanted.attributes, wanted.search)
            after = None
            while True:
                rows = await self.table.find(conditions, after=after, limit=PAGE)
                yield decode_readable({row.key: row.value for row in rows})
                if len(rows) < PAGE:
                    break
                after = rows[-1]

    async def count(self, status: Status, *, limit: int) -> Counter[str]:
        return Counter(await self.table.count(self._app, status, limit=limit))

    async def tally(self, batch: str) -> Tally:
        return await self.table.tally(self._app, batch)
