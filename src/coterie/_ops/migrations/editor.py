"""Rewrites the entries of a stopped app, a page at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias

from coterie._core.codec.payloads import UndecodablePayload
from coterie._core.errors import CorruptData, LeaseLost
from coterie._core.kernel.declarations import Declarations
from coterie._core.ports import Store
from coterie._core.ports.store import Check, Commit, Entry
from coterie._core.runs.storage import RunStorage
from coterie._core.storage.commits import items_per_commit, joined, piece_bytes
from coterie._core.storage.reading import pages

__all__ = ["Editor", "Report"]

Report: TypeAlias = Callable[[str], None]
"""Shows a line about the progress to the operator."""

_Convert: TypeAlias = Callable[[Entry], Awaitable[Commit | None]]

_PAGE = 500
_PROGRESS_S = 5.0


class Editor:
    """A migration's access to an app's data. Every commit includes the checks in `fence`."""

    def __init__(
        self, app: Declarations, store: Store, runs: RunStorage, fence: tuple[Check, ...], report: Report
    ) -> None:
        self.app: Declarations = app
        self.store: Store = store
        self.runs: RunStorage = runs
        self.report: Report = report
        self._fence = Commit(checks=fence)

    async def rewrite(self, prefix: str, convert: _Convert) -> None:
        """Call `convert` for each of the app's entries under `prefix`, and apply each change atomically."""
        time = asyncio.get_running_loop().time
        report_at = time() + _PROGRESS_S
        count = 0
        async for page in pages(self.store, f"{self.app.name}/{prefix}", size=_PAGE):
            changes = [await self.change_for(entry, convert) for entry in page]
            batches = self._batches([change for change in changes if change is not None])
            for batch in batches:
                await self._commit(batch)
            count += len(page)
            if time() > report_at:
                report_at = time() + _PROGRESS_S
                self.report(f"{count:,} entries under {prefix} so far")

    async def delete(self, prefix: str) -> None:
        """Delete the app's entries under `prefix`."""

        async def deletion(entry: Entry) -> Commit:
            return Commit(deletes=(entry.key,))

        await self.rewrite(prefix, deletion)

    async def change_for(self, entry: Entry, convert: _Convert) -> Commit | None:
        """Return the result of `convert`. If the entry is damaged, report it and return None."""
        try:
            return await convert(entry)
        except UndecodablePayload:  # The entry is intact. The operator has to supply the codec's key.
            raise
        except CorruptData as error:
            self.report(f"Left as it is, because it is damaged: {entry.key}: {error.message}")
            return None

    def _batches(self, changes: Sequence[Commit]) -> list[list[Commit]]:
        batches: list[list[Commit]] = []
        keys_left = 0
        bytes_left = 0
        for change in changes:
            keys = len(change.puts) + len(change.deletes)
            size = sum(len(put.value) for put in change.puts)
            if keys > keys_left or size > bytes_left:
                batches.append([])
                keys_left = items_per_commit(self.store, reserve=len(self._fence.checks))
                bytes_left = piece_bytes(self.store)
            batches[-1].append(change)
            keys_left -= keys
            bytes_left -= size
        return batches

    async def _commit(self, batch: Sequence[Commit]) -> None:
        try:
            await self.store.commit(joined(self._fence, *batch))
        except LeaseLost:  # An entry has just expired, and needs no change any more.
            if len(batch) > 1:
                for change in batch:
                    await self._commit([change])
