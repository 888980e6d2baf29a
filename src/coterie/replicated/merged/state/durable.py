"""`Durable`: a map's state in memory, backed by the write-ahead journal on the local disk.

A change is staged, written to the journal, and only then published to readers. Later writes build on staged
changes, so many updates of one key share an fsync. A crash never undoes a published change.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec

from coterie._core.codec.records import record_decoder
from coterie.errors import CoterieError

from ...crdt import CrdtEntries, Dot, VersionVector
from .changes import Mutator, Numbers, Overlay, ReplicaChange, ReplicaState
from .table import encode_rows, load_rows

_log = logging.getLogger("coterie.replication")


class JournalChanges(msgspec.Struct, array_like=True, tag=0):
    """A journal record that holds a batch of changes."""

    changes: Sequence[ReplicaChange]
    is_own: bool = False
    """Whether this node made the changes, or recovered them from a stopped node's directory."""


class CheckpointRows(msgspec.Struct, array_like=True, tag=1):
    """A checkpoint record that holds a chunk of encoded keys and values."""

    chunk: bytes


class _Seen(msgspec.Struct, array_like=True, tag=2):
    seen: Numbers


_RECORD: Any = JournalChanges | CheckpointRows | _Seen
_decode: Callable[[bytes], object] = record_decoder(_RECORD, "a record of a node's journal")


class SharedDirectory(Protocol):
    """The methods of `Storage` that a map's state needs to persist itself. `Storage` documents them."""

    def new_writer(self) -> int: ...
    def append(self, name: str, record: object, publish: Callable[[], None]) -> asyncio.Future[None]: ...
    async def save(self) -> None: ...
    async def back_up(self, name: str) -> str: ...


class WriteObserver:
    """Callbacks for the writes that originate at one replica. The simulator's checker uses them."""

    def staged(self, key: str, dot: Dot, before: CrdtEntries, after: CrdtEntries) -> None:
        """Observe a write before it goes to disk. It may persist even if `stored` is never called."""

    def stored(self, key: str, dot: Dot, after: CrdtEntries) -> None:
        """Observe a write that has become durable on disk."""


class Durable:
    """A map's state in memory, whose changes are journaled to disk before readers see them."""

    def __init__(self, name: str, disk: SharedDirectory) -> None:
        self.name: str = name
        self.writer: int = disk.new_writer()
        """The writer id for local updates. It is new at each start, so a cloned disk cannot repeat a dot."""
        self.view: ReplicaState = ReplicaState(checks_causality=False)
        """The state that readers see. It includes a local write only once that is on disk."""
        self.staged: Overlay = Overlay(self.view)
        """The state that writers build on: `view` plus the changes that are not on disk yet."""
        self.listeners: list[Callable[[Collection[str]], None]] = []
        """Callbacks that receive the keys that may have changed in `view`."""
        self.observers: list[WriteObserver] = []
        self.on_write: Callable[[], None] = lambda: None
        """A callback that runs when new changes are on disk and ready to be sent."""
        self.gaps: int = 0
        """The number of state changes that the journal has missed. If any, a checkpoint is needed."""
        self.is_backed_up: bool = False
        """Whether the `before-restore` backup has everything that this state has read from the engine."""
        self._disk = disk

    def roll_back(self) -> None:
        """Discard the staged changes."""
        self.staged = Overlay(self.view)

    async def write(self, key: str, mutate: Mutator) -> tuple[CrdtEntries, Dot | None]:
        """Change a key and wait for the disk. Return the new entries, and the dot unless nothing changed."""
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
        """Write staged changes to the journal, and then make them visible to readers."""
        try:
            return self._disk.append(self.name, record, partial(self._publish, record))
        except CoterieError:  # The disk is overloaded. The changes before these are still on their way.
            refused = {change.dot for change in record.changes}
            staged = self.staged.changes.values()
            self.staged = Overlay(self.view)
            for change in staged:
                if change.dot not in refused:
                    self.staged.apply(change)
            raise

    async def flush(self) -> None:
        """Wait until all currently staged changes are on disk and visible to readers."""
        await self.store(JournalChanges(()))

    def _publish(self, record: JournalChanges) -> None:
        keys: list[str] = []
        for change in record.changes:
            effect = self.view.apply(change)
            if effect is not None:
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
                _log.exception("a listener of the map %r raised an exception", self.name)

    def replay(self, encoded: bytes) -> None:
        """Apply a record of the journal. Call `roll_back` after the last one."""
        record = _decode(encoded)
        match record:
            case JournalChanges():
                for change in record.changes:
                    self.view.apply(change)
            case CheckpointRows():
                load_rows(self.view.table, record.chunk)
            case _Seen():
                self.view.seen = VersionVector(record.seen)

    def checkpoint(self) -> Iterator[object]:
        """Capture the current state, and return the checkpoint records that restore it."""
        seen = self.view.seen.copy()
        table = self.view.snapshot()

        def records() -> Iterator[object]:
            yield _Seen(seen)
            yield from map(CheckpointRows, encode_rows(table.items()))

        return records()
