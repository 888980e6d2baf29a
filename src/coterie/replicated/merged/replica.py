"""`Replica`: a node's copy of one log. It is what the Log says, with the node's tail on top.

States are never merged. A node that has to begin again loads the engine's state, and applies its tail to it.
"""

from __future__ import annotations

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

from ..crdt import CrdtEntries, Dot
from .changes import Layer, Mutator, ReplicaChange, batch_of
from .durable import CheckpointRows, Durable, JournalChanges, SharedDirectory
from .logged import Began, KeeperTurn, Logged, LogPosition, LogRecord, RecordCodec, Redone
from .redo import redo
from .spec import describe_log
from .table import load_rows

__all__ = ["Replica"]

_log = logging.getLogger("coterie.replication")

MAX_TAIL_BYTES = 64 * 1024 * 1024
_RECENT_BYTES = 1024 * 1024
"""How much of the Log it keeps for peers that have lost the engine, and are behind."""


class _Head(msgspec.Struct, array_like=True, tag=3):
    first: bytes


class _Read(msgspec.Struct, array_like=True, tag=4):
    """A record of the Log, decoded. It counts only behind `previous`: the journal may have missed some."""

    previous: LogPosition
    stored: Stored
    record: LogRecord | None


class _Own(msgspec.Struct, array_like=True, tag=5):
    dots: list[Dot]


_RECORD: Any = JournalChanges | CheckpointRows | _Head | _Read | _Own
_decode: Callable[[bytes], object] = record_decoder(_RECORD, "a record of a node's journal")


class Replica(Durable):
    """This node's copy of one eventual map, or of all causal maps."""

    view: Layer
    """Its changes are the tail."""
    writer: int
    gaps: int
    is_set_aside: bool

    def __init__(self, name: str, disk: SharedDirectory) -> None:
        super().__init__(name, disk)
        self.logged: Logged = Logged()
        """`replace` puts a new object here."""
        self.on_logged: list[Callable[[Collection[str]], None]] = []
        """Each is called with the keys that have changed in `logged`; with none if it was replaced."""
        self.own: set[Dot] = set()
        """The changes in the tail that were made here, or on a disk that no node uses any more."""
        self.view = Layer(self.logged)
        self._recent = deque[tuple[LogPosition, Stored]]()
        self._recent_bytes = 0
        self._relayed = deque[str](maxlen=500)
        self._changed, self._is_open = asyncio.Event(), asyncio.Event()
        self._is_open.set()
        self.roll_back()

    def __str__(self) -> str:
        return describe_log(self.name)

    async def changed(self) -> None:
        """Return after the next record of the Log, or the next changes on the disk."""
        await self._changed.wait()

    def _notify(self, keys: Collection[str]) -> None:
        self._changed.set()
        self._changed.clear()
        super()._notify(keys)

    def roll_back(self) -> None:
        super().roll_back()
        self.own = {dot for dot in self.own if dot in self.view.changes}

    # The tail.

    async def write(self, key: str, mutate: Mutator) -> tuple[CrdtEntries, Dot | None]:
        await self._make_room()
        return await super().write(key, mutate)

    async def adopt(self, generation: int, changes: Iterable[ReplicaChange], *, as_own: bool = False) -> bool:
        """Add the changes of another node's tail, given in its order. Return whether all of them are here."""
        await self._make_room()
        if generation != self.logged.generation:
            return False
        new, is_whole = list[ReplicaChange](), False
        try:
            for change in changes:
                if self.staged.apply(change) is not None or (as_own and change.dot in self.view.changes):
                    new.append(change)
                elif not self.staged.seen.covers(change.dot):
                    break
            else:
                is_whole = True
        finally:
            if new:
                await self.store(JournalChanges(new, is_own=as_own))
                self.on_write()
        return is_whole

    async def _make_room(self) -> None:
        while True:
            if not self._is_open.is_set():
                await self._is_open.wait()
            elif self.gaps:
                await self._disk.save()
            else:
                break
        if self.view.size > MAX_TAIL_BYTES:
            raise Overloaded(
                f"{MAX_TAIL_BYTES >> 20} MiB of changes of {self} wait for the engine",
                hint="bring the engine back; reads still work",
            )

    def _publish(self, record: JournalChanges) -> None:
        if record.is_own:
            self.own.update(change.dot for change in record.changes)
        super()._publish(record)

    def undelivered(self) -> Iterable[ReplicaChange]:
        """Return the tail, causes first."""
        return self.view.changes.values()

    # The Log.

    def take(self, previous: LogPosition, records: Sequence[Stored], codec: RecordCodec) -> bool:
        """Apply the records that follow `previous`, except those that it has.

        Return False if it has stopped at a new generation, or where another node has made its tail again.
        Only the engine can say what follows.
        """
        keys: dict[str, None] = {}
        try:
            for stored in records:
                if previous == self.logged.head.position and self._is_open.is_set():
                    record = codec.decode(stored)
                    if isinstance(record, Began) or (
                        isinstance(record, Redone) and self._has_any_of(record.spans)
                    ):
                        return False
                    keys |= self._take(read := _Read(previous, stored, record))
                    self._note(read)
                previous = LogPosition.of(stored)
            return True
        finally:
            for listener in self.on_logged if keys else ():
                listener(keys)
            self._notify(keys)

    def _has_any_of(self, writers: Iterable[int]) -> bool:
        return not self.view.ahead.keys().isdisjoint(writers)

    def _take(self, read: _Read) -> dict[str, None]:
        keys: dict[str, None] = {}
        self.is_set_aside = False
        self.logged.on_kept = self.observers[0].staged if self.observers else None
        for effect in self.logged.take(read.stored, read.record):
            if self.view.follow(effect):
                self.staged.follow(effect)
            else:
                self.own.discard(effect.dots[0])
            keys |= dict.fromkeys(effect.keys)
        if isinstance(read.record, KeeperTurn) and self.logged.head.turn == self.logged.head.position.id:
            self._relayed.extend(read.record.relayed)
        self._recent.append((read.previous, read.stored))
        self._recent_bytes += len(read.stored.record.value) + 400
        while self._recent_bytes > _RECENT_BYTES:
            self._recent_bytes -= len(self._recent.popleft()[1].record.value) + 400
        return keys

    def _note(self, read: _Read) -> None:
        """Write a record to the journal. Nobody waits for that, since the engine has it."""

        def done(written: asyncio.Future[None]) -> None:
            self.gaps += written.cancelled() or written.exception() is not None

        try:
            self._disk.append(self.name, read, lambda: None).add_done_callback(done)
        except CoterieError:
            self.gaps += 1

    async def relayed(self, intent: str) -> None:
        """Return when a turn with this intent is read. The caller limits the wait."""
        while intent not in self._relayed:
            await self._changed.wait()

    def since(self, position: LogPosition) -> list[Stored] | None:
        """Return the records that follow `position`, or None if this node cannot tell."""
        if position == self.logged.head.position:
            return []
        rest = itertools.dropwhile(lambda each: each[0] != position, self._recent)
        return [stored for _, stored in rest] or None

    async def replace(self, logged: Logged, deliver: Callable[[Redone], Awaitable[None]]) -> None:
        """Begin again with the state of the engine. Writes wait meanwhile. Only one task may call it.

        After a restore the tail no longer fits. Then `deliver` has to append records and update `logged`.
        """
        self._is_open.clear()
        try:
            try:
                await self.flush()
            except CoterieError:
                if self.staged.changes:  # They may yet be acknowledged.
                    raise
            tail = list(self.view.changes.values())
            if self.logged.generation not in {0, logged.generation} or self._has_any_of(logged.head.redone):
                own = [change for change in tail if change.dot in self.own]
                for record in redo(own, self.logged, logged, self._disk.new_writer):
                    await deliver(record)
                _log.error(
                    "the engine was restored or replaced, so %s is now as the engine has it. Changes since "
                    "its backup are lost, except for %d that this node had yet to deliver. %s",
                    self, len(self.own), await self._disk.set_aside(self.name),
                )  # fmt: skip
                tail, self.writer = [], self._disk.new_writer()
            self.logged, self.view = logged, Layer(logged)
            for change in tail:
                self.view.apply(change)
            self.is_set_aside = False
            self._recent.clear()
            self._recent_bytes, self.gaps = 0, self.gaps + 1
            self.roll_back()
            for listener in tuple(self.on_logged):
                listener(())
            self._notify(())
        finally:
            self._is_open.set()
        with suppress(Unavailable):  # It still serves reads, and tries again at each write.
            await self._disk.save()

    # The disk.

    def replay(self, encoded: bytes) -> None:
        match record := _decode(encoded):
            case JournalChanges():
                for change in record.changes:
                    self.view.apply(change)
                    if record.is_own and change.dot in self.view.changes:
                        self.own.add(change.dot)
            case _Read() if record.previous == self.logged.head.position:
                self._take(record)
            case _Head():
                self.logged.begin_with(record.first)
                self.view = Layer(self.logged)
            case CheckpointRows():
                load_rows(self.logged.table, record.chunk)
            case _Own():
                self.own.update(record.dots)

    def checkpoint(self) -> Iterator[object]:
        parts, tail, own = self.logged.parts(), list(self.view.changes.values()), sorted(self.own)

        def records() -> Iterator[object]:
            yield _Head(next(parts))
            yield from map(CheckpointRows, parts)
            rest = iter(tail)
            while batch := batch_of(rest):
                yield JournalChanges(batch)
            yield _Own(own)

        return records()
