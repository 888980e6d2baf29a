"""`Replica`: the state built from the engine's Log, with this node's undelivered changes on top.

Whole states are never merged. A node that cannot follow the Log any more reloads the engine's state, and
reapplies its undelivered changes.
"""

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from coterie._core.codec.records import record_decoder
from coterie._core.ports.log import Stored
from coterie.errors import CoterieError, Overloaded, Unavailable

from ...crdt import CrdtEntries, Dot
from ..spec import describe_log
from .changes import Mutator, Overlay, ReplicaChange, batch_of
from .durable import CheckpointRows, Durable, JournalChanges, SharedDirectory
from .log_state import (
    CompactionRound,
    GenerationStarted,
    LogPosition,
    LogRecord,
    LogState,
    RecordCodec,
    Redone,
)
from .redo import redo
from .table import load_rows

_log = logging.getLogger("coterie.replication")

MAX_UNDELIVERED_BYTES = 64 * 1024 * 1024
_RECENT_BYTES = 1024 * 1024
"""How many bytes of recent Log records a replica keeps, to gossip them to peers that are behind."""


class _Head(msgspec.Struct, array_like=True, tag=3):
    first: bytes


class _Read(msgspec.Struct, array_like=True, tag=4):
    """A Log record saved in the journal. Replay skips it unless the state is at the position `previous`."""

    previous: LogPosition
    stored: Stored
    record: LogRecord | None


class _Own(msgspec.Struct, array_like=True, tag=5):
    dots: list[Dot]


_RECORD: Any = JournalChanges | CheckpointRows | _Head | _Read | _Own
_decode: Callable[[bytes], object] = record_decoder(_RECORD, "a record of a node's journal")


class Replica(Durable):
    """This node's copy of one eventual map, or of all causal maps."""

    view: Overlay
    """The state that readers see: `logged` plus the undelivered changes, which are `view.changes`."""
    writer: int
    gaps: int
    is_backed_up: bool

    def __init__(self, name: str, disk: SharedDirectory) -> None:
        super().__init__(name, disk)
        self.logged: LogState = LogState()
        """The state built from the Log alone. A reload (`replace`) assigns a new object."""
        self.on_logged: list[Callable[[Collection[str]], None]] = []
        """Callbacks that receive the keys that have changed in `logged`, or no keys after a reload."""
        self.own: set[Dot] = set()
        """The ids of the undelivered changes that were made here, or recovered from a stopped node."""
        self.view = Overlay(self.logged)
        self._recent = deque[tuple[LogPosition, Stored]]()
        self._recent_bytes = 0
        self._relayed = deque[str](maxlen=500)
        self._changed = asyncio.Event()
        self._is_open = asyncio.Event()
        self._is_open.set()
        self.roll_back()

    def __str__(self) -> str:
        return describe_log(self.name)

    async def changed(self) -> None:
        """Wait until this replica has read from the Log, or has stored new changes on disk."""
        await self._changed.wait()

    def _notify(self, keys: Collection[str]) -> None:
        self._changed.set()
        self._changed.clear()
        super()._notify(keys)

    def roll_back(self) -> None:
        super().roll_back()
        self.own = {dot for dot in self.own if dot in self.view.changes}

    # Undelivered changes.

    async def write(self, key: str, mutate: Mutator) -> tuple[CrdtEntries, Dot | None]:
        await self._wait_until_writable()
        return await super().write(key, mutate)

    async def adopt(self, generation: int, changes: Iterable[ReplicaChange], *, as_own: bool = False) -> bool:
        """Store another node's undelivered changes, given in causal order.

        Return whether all are now here.
        """
        await self._wait_until_writable()
        if generation != self.logged.generation:
            return False
        new = list[ReplicaChange]()
        has_all = False
        try:
            for change in changes:
                if self.staged.apply(change) is not None or (as_own and change.dot in self.view.changes):
                    new.append(change)
                elif not self.staged.seen.covers(change.dot):
                    break
            else:
                has_all = True
        finally:
            if new:
                await self.store(JournalChanges(new, is_own=as_own))
                self.on_write()
        return has_all

    async def _wait_until_writable(self) -> None:
        while True:
            if not self._is_open.is_set():
                await self._is_open.wait()
            elif self.gaps:
                await self._disk.save()
            else:
                break
        if self.view.size > MAX_UNDELIVERED_BYTES:
            raise Overloaded(
                f"{MAX_UNDELIVERED_BYTES >> 20} MiB of changes of {self} are waiting for the engine",
                hint="bring the engine back; reads still work",
            )

    def _publish(self, record: JournalChanges) -> None:
        if record.is_own:
            self.own.update(change.dot for change in record.changes)
        super()._publish(record)

    def undelivered(self) -> Iterable[ReplicaChange]:
        """Return the changes that this replica has and the Log lacks, in causal order."""
        return self.view.changes.values()

    # The Log.

    def take(self, previous: LogPosition, records: Sequence[Stored], codec: RecordCodec) -> bool:
        """Apply the Log records that follow `previous`, skipping those that the replica already has.

        Return False if the replica must be reloaded from the engine: a new generation has begun, or another
        node has redone this replica's undelivered changes after a restore.
        """
        keys: dict[str, None] = {}
        try:
            for stored in records:
                if previous == self.logged.head.position and self._is_open.is_set():
                    record = codec.decode(stored)
                    if isinstance(record, GenerationStarted):
                        return False
                    if isinstance(record, Redone) and self._has_any_of(record.spans):
                        return False
                    read = _Read(previous, stored, record)
                    keys |= self._apply_record(read)
                    self._save_record(read)
                previous = LogPosition.of(stored)
            return True
        finally:
            if keys:
                for listener in self.on_logged:
                    listener(keys)
            self._notify(keys)

    def _has_any_of(self, writers: Iterable[int]) -> bool:
        return not self.view.ahead.keys().isdisjoint(writers)

    def _apply_record(self, read: _Read) -> dict[str, None]:
        keys: dict[str, None] = {}
        self.is_backed_up = False
        self.logged.on_compactor_change = self.observers[0].staged if self.observers else None
        for effect in self.logged.take(read.stored, read.record):
            if self.view.follow(effect):
                self.staged.follow(effect)
            else:
                self.own.discard(effect.dots[0])
            keys |= dict.fromkeys(effect.keys)
        if isinstance(read.record, CompactionRound) and self.logged.head.turn == self.logged.head.position.id:
            self._relayed.extend(read.record.relayed)
        self._recent.append((read.previous, read.stored))
        self._recent_bytes += len(read.stored.record.value) + 400
        while self._recent_bytes > _RECENT_BYTES:
            self._recent_bytes -= len(self._recent.popleft()[1].record.value) + 400
        return keys

    def _save_record(self, read: _Read) -> None:
        """Save a Log record in the local journal without waiting, since the engine already has it."""

        def done(written: asyncio.Future[None]) -> None:
            if written.cancelled() or written.exception() is not None:
                self.gaps += 1

        try:
            self._disk.append(self.name, read, lambda: None).add_done_callback(done)
        except CoterieError:
            self.gaps += 1

    async def relayed(self, intent: str) -> None:
        """Wait until this replica has read the outbox entry `intent` from the Log. There is no timeout."""
        while intent not in self._relayed:
            await self._changed.wait()

    def since(self, position: LogPosition) -> list[Stored] | None:
        """Return the Log records after `position`, or None if it is not among the recent positions."""
        if position == self.logged.head.position:
            return []
        rest = itertools.dropwhile(lambda each: each[0] != position, self._recent)
        return [stored for _, stored in rest] or None

    async def replace(self, logged: LogState, deliver: Callable[[Redone], Awaitable[None]]) -> None:
        """Switch to a state freshly loaded from the engine. Writes wait meanwhile. Not for concurrent calls.

        After a restore, the undelivered changes are redone as new Log records. `deliver` must append each
        record, and read it into `logged`.
        """
        self._is_open.clear()
        try:
            try:
                await self.flush()
            except CoterieError:
                if self.staged.changes:  # They may yet be acknowledged.
                    raise
            undelivered = list(self.view.changes.values())
            if self.logged.generation not in {0, logged.generation} or self._has_any_of(logged.head.redone):
                own = [change for change in undelivered if change.dot in self.own]
                for record in redo(own, self.logged, logged, self._disk.new_writer):
                    await deliver(record)
                _log.error(
                    "the engine was restored or replaced, so %s was reset to the engine's copy. Changes "
                    "since the backup are lost, except for %d that this node had yet to deliver. %s",
                    self, len(self.own), await self._disk.back_up(self.name),
                )  # fmt: skip
                undelivered = []
                self.writer = self._disk.new_writer()
            self.logged = logged
            self.view = Overlay(logged)
            for change in undelivered:
                self.view.apply(change)
            self.is_backed_up = False
            self._recent.clear()
            self._recent_bytes = 0
            self.gaps += 1
            self.roll_back()
            for listener in tuple(self.on_logged):
                listener(())
            self._notify(())
        finally:
            self._is_open.set()
        with suppress(Unavailable):  # The replica still serves reads, and each write retries the save.
            await self._disk.save()

    # The disk.

    def replay(self, encoded: bytes) -> None:
        record = _decode(encoded)
        match record:
            case JournalChanges():
                for change in record.changes:
                    self.view.apply(change)
                    if record.is_own and change.dot in self.view.changes:
                        self.own.add(change.dot)
            case _Read() if record.previous == self.logged.head.position:
                self._apply_record(record)
            case _Head():
                self.logged.load_head(record.first)
                self.view = Overlay(self.logged)
            case CheckpointRows():
                load_rows(self.logged.table, record.chunk)
            case _Own():
                self.own.update(record.dots)

    def checkpoint(self) -> Iterator[object]:
        parts = self.logged.parts()
        undelivered = list(self.view.changes.values())
        own = sorted(self.own)

        def records() -> Iterator[object]:
            yield _Head(next(parts))
            yield from map(CheckpointRows, parts)
            rest = iter(undelivered)
            while batch := batch_of(rest):
                yield JournalChanges(batch)
            yield _Own(own)

        return records()
