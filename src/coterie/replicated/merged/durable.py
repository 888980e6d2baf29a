"""`Durable`: a state that is kept in the journal. It knows no engine and no other node.

A change is staged, written to the journal, and only then published. Later writes build on staged changes, so
many updates of one key share a sync. Readers see only what is published, which no crash takes back.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec

from coterie._core.codec.records import record_decoder
from coterie.errors import CoterieError

from ..crdt import CrdtEntries, Dot, VersionVector
from .changes import Layer, Mutator, Numbers, ReplicaChange, ReplicaState
from .table import encode_rows, load_rows

__all__ = ["CheckpointRows", "Durable", "JournalChanges", "SharedDirectory", "WriteObserver"]

_log = logging.getLogger("coterie.replication")


class JournalChanges(msgspec.Struct, array_like=True, tag=0):
    """A record of the journal."""

    changes: Sequence[ReplicaChange]
    is_own: bool = False
    """Whether they were made here."""


class CheckpointRows(msgspec.Struct, array_like=True, tag=1):
    """Keys in a checkpoint."""

    chunk: bytes


class _Seen(msgspec.Struct, array_like=True, tag=2):
    seen: Numbers


_RECORD: Any = JournalChanges | CheckpointRows | _Seen
_decode: Callable[[bytes], object] = record_decoder(_RECORD, "a record of a node's journal")


class SharedDirectory(Protocol):
    """What the states in one directory share. `Storage` documents the members."""

    def new_writer(self) -> int: ...
    def append(self, name: str, record: object, publish: Callable[[], None]) -> asyncio.Future[None]: ...
    async def save(self) -> None: ...
    async def set_aside(self, name: str) -> str: ...


class WriteObserver:
    """Follows the writes that begin at one copy. The simulator judges the copies by them."""

    def staged(self, key: str, dot: Dot, before: CrdtEntries, after: CrdtEntries) -> None:
        """A write goes to the disk. It may arrive there even if `stored` is never called."""

    def stored(self, key: str, dot: Dot, after: CrdtEntries) -> None:
        """The write is on the disk."""


class Durable:
    """The state `name` in a directory."""

    def __init__(self, name: str, disk: SharedDirectory) -> None:
        self.name: str = name
        self.writer: int = disk.new_writer()
        """New at each start, so that a copy of the disk cannot repeat a dot."""
        self.view: ReplicaState = ReplicaState(knows_causes=False)
        """What is published."""
        self.staged: Layer = Layer(self.view)
        """The same with the changes that a failure of the disk may still take back."""
        self.listeners: list[Callable[[Collection[str]], None]] = []
        """Each is called with the keys that may have changed in `view`."""
        self.observers: list[WriteObserver] = []
        self.on_write: Callable[[], None] = lambda: None
        """Is called when changes have been published."""
        self.gaps: int = 0
        """How often the journal has missed something of it since the last checkpoint."""
        self.is_set_aside: bool = False
        """Whether the files that were set aside have all that it has got from the engine."""
        self._disk = disk

    def roll_back(self) -> None:
        """Discard the staged changes."""
        self.staged = Layer(self.view)

    async def write(self, key: str, mutate: Mutator) -> tuple[CrdtEntries, Dot | None]:
        """Change a key on the disk. Return its entries and the change's dot, if anything has changed."""
        before = self.staged.get(key) if self.observers else CrdtEntries()
        entries, change = self.staged.write(key, mutate, self.writer)
        if change is None:
            if self.staged.changes:  # The caller relies on what `mutate` has seen.
                await self.flush()
            return entries, None
        for observer in self.observers:
            observer.staged(key, change.dot, before, entries)
        await self.store(JournalChanges([change], is_own=True))
        for observer in self.observers:
            observer.stored(key, change.dot, entries)
        return entries, change.dot

    def store(self, record: JournalChanges) -> asyncio.Future[None]:
        """Write changes that are staged, and then publish them."""
        try:
            return self._disk.append(self.name, record, partial(self._publish, record))
        except CoterieError:  # The disk is overloaded. The changes before these are still on their way.
            refused, staged = {change.dot for change in record.changes}, self.staged.changes.values()
            self.staged = Layer(self.view)
            for change in (each for each in staged if each.dot not in refused):
                self.staged.apply(change)
            raise

    async def flush(self) -> None:
        """Return once the changes that are staged now are published."""
        await self.store(JournalChanges(()))

    def _publish(self, record: JournalChanges) -> None:
        keys: list[str] = []
        for change in record.changes:
            if (effect := self.view.apply(change)) is not None:
                self.staged.follow(effect)
                keys += effect.keys
        if keys:
            self._notify(keys)
        if record.is_own:
            self.on_write()

    def _notify(self, keys: Collection[str]) -> None:
        for listener in tuple(self.listeners):
            try:
                listener(keys)
            except Exception:  # noqa: BLE001 - the other changes of the commit must still be published
                _log.exception("a listener to %r failed", self.name)

    def replay(self, encoded: bytes) -> None:
        """Apply a record of the journal. Call `roll_back` after the last one."""
        match record := _decode(encoded):
            case JournalChanges():
                for change in record.changes:
                    self.view.apply(change)
            case CheckpointRows():
                load_rows(self.view.table, record.chunk)
            case _Seen():
                self.view.seen = VersionVector(record.seen)

    def checkpoint(self) -> Iterator[object]:
        """Return records that restore the state of this moment."""
        seen, table = self.view.seen.copy(), self.view.snapshot()

        def records() -> Iterator[object]:
            yield _Seen(seen)
            yield from map(CheckpointRows, encode_rows(table.items()))

        return records()
