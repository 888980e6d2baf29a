"""Converts the runs that a process of 0.2 has started after the migration.

Nothing records a process without a node, such as a web server, so the migration cannot refuse while one is
running. Nodes skip the runs that it starts, because they cannot read them. These runs can therefore be
converted while the nodes are working. On PostgreSQL there are none: the old process gets an error.
"""

from __future__ import annotations

import string
from collections.abc import AsyncIterator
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

_INDEXES = ("ready/", *(f"timer/{digit}" for digit in string.digits))
"""Where 0.2 lists a run that has not begun. Its timers start with a time, and those of 0.3 with a status."""


async def count_late_runs(store: Store, app: str) -> int:
    """Return how many runs `convert_late_runs` would convert. This reads all queued runs."""
    return len({record.key async for _, record in _late_runs(store, app)})


async def convert_late_runs(editor: Editor) -> int:
    """Return how many runs were converted."""
    converter = Converter(editor)
    async for index, record in _late_runs(editor.store, editor.app.name):
        change = await editor.change_for(record, converter.run)
        if change is None:
            continue
        outdated = {index} - {put.key for put in change.puts}
        with suppress(Conflict):  # Another migration was quicker.
            await editor.store.commit(
                Commit(change.puts, tuple(outdated), (Check(record.key, record.version),))
            )
    if converter.runs:
        editor.report(f"Converted {converter.runs:,} more runs. Is a process of Coterie 0.2 still running?")
    return converter.runs


async def _late_runs(store: Store, app: str) -> AsyncIterator[tuple[str, Entry]]:
    """Yield the key of each index entry that refers to an old record, and that record."""
    keys = RunKeys(app)
    for prefix in _INDEXES:
        async for page in pages(store, keys.unwatched + prefix):
            for index in page:
                record = await store.get(keys.record(path_in_index(index.key)))
                if record is not None and is_old(record.value):
                    yield index.key, record
