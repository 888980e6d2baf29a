"""Converts the runs that a process of 0.2 has started after the migration.

Nothing records a process without a node, such as a web server, so the migration cannot refuse while one is
running. Nodes cannot read the runs that it starts, so they log and skip them. These runs can therefore be
converted while the nodes are working. On PostgreSQL there are none: the old process gets an error.
"""

from __future__ import annotations

import asyncio
import string
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

from coterie._core.errors import Conflict
from coterie._core.ports.store import Check, Commit, Entry, Store
from coterie._core.runs.keys import RunKeys
from coterie._core.runs.store_storage import path_in_index
from coterie._core.storage.reading import pages

from ..editor import Editor
from .migration import Converter
from .records import is_old

__all__ = ["convert_late_runs", "count_late_runs"]

_OLD_TIMERS = tuple(f"timer/{digit}" for digit in string.digits)
"""The keys of the timers of 0.2 start with a time, and those of 0.3 with a status."""


async def count_late_runs(store: Store, app: str) -> int:
    """Return how many runs `convert_late_runs` would convert. This reads all queued runs."""
    return len({record.key async for _, record in _late_runs(store, app)})


async def convert_late_runs(editor: Editor) -> int:
    """Return how many runs were converted."""
    converter = Converter(editor)
    count = 0
    async for index, record in _late_runs(editor.store, editor.app.name):
        change = await editor.change_for(record, converter.run)
        if change is None:
            continue
        outdated = {index} - {put.key for put in change.puts}
        with suppress(Conflict):  # The run has been converted since it was read.
            await editor.store.commit(
                Commit(change.puts, tuple(outdated), (Check(record.key, record.version),))
            )
            count += 1
    await _delete_outdated_timers(editor.store, editor.app.name)
    if count:
        editor.report(f"Converted {count:,} more runs. Is a process of Coterie 0.2 still running?")
    return count


async def _delete_outdated_timers(store: Store, app: str) -> None:
    """A run with a timeout has two index entries, and its conversion has deleted only one."""
    async for index, record in _indexed_records(store, app, _OLD_TIMERS):
        if record is None or not is_old(record.value):
            await store.commit(Commit(deletes=(index,)))


async def _late_runs(store: Store, app: str) -> AsyncIterator[tuple[str, Entry]]:
    """Search the indexes in which 0.2 lists a run that has not begun."""
    async for index, record in _indexed_records(store, app, ("ready/", *_OLD_TIMERS)):
        if record is not None and is_old(record.value):
            yield index, record


async def _indexed_records(
    store: Store, app: str, prefixes: Sequence[str]
) -> AsyncIterator[tuple[str, Entry | None]]:
    """Yield the key of each index entry under `prefixes`, and the record that it refers to."""
    keys = RunKeys(app)
    for prefix in prefixes:
        async for page in pages(store, keys.unwatched + prefix):
            reads = [store.get(keys.record(path_in_index(index.key))) for index in page]
            records = await asyncio.gather(*reads)
            for index, record in zip(page, records, strict=True):
                yield index.key, record
