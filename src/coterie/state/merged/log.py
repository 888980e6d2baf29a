"""`ReplicaLog`: keys that share one version vector and one order of changes. It knows no transport.

A change is staged, written to the journal, and only then published. Later writes build on staged changes, so
many updates of one key share a sync. Readers and peers see only what is published, which no crash takes back.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Protocol, TypeAlias

import msgspec

from ...errors import CorruptData, TooLarge, Unavailable
from ...ports.codec import record_decoder
from ..crdt import Delta, Dot, Entries, VersionVector, merge
from .history import Change, History, Numbers
from .receipts import Receipts
from .roster import CAUSAL, describe_log
from .table import Table, encode_rows, load_rows
from .uploads import UPLOAD, Upload, read_upload

__all__ = ["CAUSAL", "MAX_DELTA_BYTES", "Change", "Mutator", "ReplicaLog", "WriteObserver", "encode_delta"]

MAX_DELTA_BYTES = 4 * 1024 * 1024
_SLICE = 500
"""How many keys a long job handles before it lets other tasks run."""
_log = logging.getLogger("coterie.replication")

Mutator: TypeAlias = Callable[[Entries, Dot], tuple[Delta | None, Entries]]
"""Given the entries of a key and a new dot, returns the delta, if there is one, and the new entries."""


class _Applied(msgspec.Struct, array_like=True, tag=0):
    changes: list[Change]


class _Rows(msgspec.Struct, array_like=True, tag=1):
    """Keys that a join has changed. They take effect with the `_Joined` that follows."""

    chunk: bytes


class _Joined(msgspec.Struct, array_like=True, tag=2):
    seen: Numbers
    chunks: int
    """How many of the latest `_Rows` belong to this join. Earlier ones are left from a failed join."""


class _Retained(msgspec.Struct, array_like=True, tag=3):
    """In a checkpoint: history whose effects are in the rows already."""

    changes: list[Change]


class _Dropped(msgspec.Struct, array_like=True, tag=4):
    pass


_RECORD: Any = _Applied | _Rows | _Joined | _Retained | _Dropped
_encode = msgspec.msgpack.Encoder().encode
_decode: Callable[[bytes], object] = record_decoder(_RECORD, "a record of a replica's journal")


class Backing(Protocol):
    """What the logs of one replica share. `Storage` documents the members."""

    now: Callable[[], float]
    on_write: Callable[[], None]
    receipts: Receipts
    bulk: asyncio.Lock

    def new_writer(self) -> int: ...
    def append(self, name: str, record: bytes, publish: Callable[[], None]) -> asyncio.Future[None]: ...


class WriteObserver:
    """Follows the writes that begin at one copy. The simulator judges the replicas by them."""

    def staged(self, key: str, dot: Dot, before: Entries, after: Entries) -> None:
        """A write goes to the disk. It may arrive there even if `stored` is never called."""

    def stored(self, key: str, dot: Dot, after: Entries) -> None:
        """The write is durable."""


class ReplicaLog:
    """This node's copy of one eventual map, of one partition of a map, or of all causal maps."""

    def __init__(self, name: str, storage: Backing) -> None:
        self.name: str = name
        self.listeners: list[Callable[[Collection[str]], None]] = []
        """Each is called with the keys that have changed, once the change is durable."""
        self.observers: list[WriteObserver] = []
        self.on_overlap: Callable[[set[int]], None] = lambda _writers: None
        """Is called when overlapping uploads of these writers cause a search of all keys."""
        self.revision: int = 0
        """Rises whenever `seen` does."""
        self.implied: int = 0
        """The revision that this node's latest write depends on."""
        self.rollbacks: int = 0
        self._storage = storage
        self._changed = asyncio.Event()
        self._chunks: list[bytes] = []
        self._reset()

    def __str__(self) -> str:
        return describe_log(self.name)

    def _reset(self) -> None:
        self.writer: int = self._storage.new_writer()
        """New at each start and after `drop`. While it stays the same, `seen` only grows."""
        self.lent_writer: int = self._storage.new_writer()
        """The writer of the updates that other processes make through this copy."""
        self.table: Table = Table()
        self.seen: VersionVector = VersionVector()
        self.history: History = History()
        self._raised: dict[int, int] = {}  # The revision at which each writer last rose, oldest first.
        self.roll_back()

    def roll_back(self) -> None:
        """Discard the staged changes."""
        self.rollbacks += 1
        self._staged: dict[str, dict[str, Entries]] = {}  # By key, the results of its latest record.
        self._head = self.seen.copy()
        self._resume()

    def _resume(self) -> None:
        self._paused = False
        self._notify()

    def _notify(self, keys: Collection[str] = ()) -> None:
        self._changed.set()
        self._changed.clear()
        for listener in tuple(self.listeners) if keys else ():
            try:
                listener(keys)
            except Exception:  # noqa: BLE001 - the other changes of the commit must still be published
                _log.exception("a listener to %s failed", self)

    async def _unpaused(self) -> None:
        while self._paused:
            await self._changed.wait()

    @property
    def floor(self) -> VersionVector:
        """The changes up to here are no longer in the history."""
        return self.history.floor

    def get(self, key: str) -> Entries:
        """Return the durable entries of a key."""
        return self.table.entries(key)

    def latest(self, key: str) -> Entries:
        """Return the entries of a key with the staged changes, which a failure of the disk may take back."""
        staged = self._staged.get(key)
        return self.table.entries(key) if staged is None else staged[key]

    def next_dot(self, writer: int) -> Dot:
        """Return the dot of the next change by `writer`."""
        return self._head.next(writer)

    def snapshot(self) -> tuple[Table, VersionVector]:
        """Return the state of this moment."""
        return self.table.copy(), self.seen.copy()

    def changes_since(self, seen: VersionVector) -> Iterator[Change] | None:
        """Return the changes that `seen` lacks, or None if some are gone. Consume them before you await."""
        return self.history.since(seen)

    def raised_since(self, revision: int) -> dict[int, int]:
        """Return the part of `seen` that has changed after `revision`."""
        writers = itertools.takewhile(lambda each: self._raised[each] > revision, reversed(self._raised))
        return {writer: self.seen[writer] for writer in writers}

    def truncate(self, upto: Mapping[int, int]) -> None:
        """Drop the history that `upto` covers."""
        self.history.truncate({each: min(number, self.seen.get(each, 0)) for each, number in upto.items()})

    async def wait_for(self, seen: VersionVector) -> None:
        """Return once all that `seen` covers is here. The caller limits the wait."""
        while not self.seen.dominates(seen):
            await self._changed.wait()

    async def write(self, key: str, mutate: Mutator, writer: int = 0) -> tuple[Entries, Dot | None]:
        """Change a key durably. Return its entries and the change's dot, or None if nothing has changed."""
        await self._unpaused()
        dot = self._head.next(writer or self.writer)
        delta, entries = mutate(before := self.latest(key), dot)
        if delta is None:
            if key in self._staged:  # The caller relies on what `mutate` has seen.
                await self.flush()
            return entries, None
        change = Change(key, *dot, encode_delta(delta, key), int(self._storage.now() * 1000))
        revision = self.revision
        for observer in self.observers:
            observer.staged(key, dot, before, entries)
        await self._stage(_Applied([change]), {key: entries}, self._storage.on_write)
        self.implied = revision
        for observer in self.observers:
            observer.stored(key, dot, entries)
        return entries, dot

    async def upload(self, upload: Upload, writer: int = 0) -> None:
        """Apply an upload durably, as one change. The caller has checked it."""
        await self._unpaused()
        change = Change(
            UPLOAD, *self._head.next(writer or self.writer), _encode(upload), int(self._storage.now() * 1000)
        )
        results = self._uploaded(upload, self._head, {})
        await self._stage(_Applied([change]), results, None if writer else self._storage.on_write)

    def _uploaded(
        self, upload: Upload, head: VersionVector, earlier: dict[str, Entries]
    ) -> dict[str, Entries]:
        """Return the entries that an upload leads to, after the `earlier` results of the same record."""

        def keys(writers: set[int]) -> Iterable[str]:
            self.on_overlap(writers)
            return *self.table.written_by(writers), *self._staged, *earlier

        seen = {writer: max(head.get(writer, 0), self.seen.get(writer, 0)) for writer in upload.spans}
        if any(after > seen[writer] for writer, (after, _) in upload.spans.items()):
            raise CorruptData(f"an upload to {self} comes before one that it depends on")
        return upload.results(seen, lambda key: earlier[key] if key in earlier else self.latest(key), keys)

    async def apply(self, changes: Iterable[Change]) -> None:
        """Durably apply the changes of other replicas, given in causal order. Known ones are skipped.

        Raises `CorruptData`, and applies nothing, if a change is malformed or comes before its causes.
        """
        await self._unpaused()
        new, results = self._evaluate(changes, self._head.copy(), gaps=False)
        if new or self._staged:
            await self._stage(_Applied(new), results)

    def _evaluate(
        self, changes: Iterable[Change], head: VersionVector, *, gaps: bool
    ) -> tuple[list[Change], dict[str, Entries]]:
        """Return the changes that `head` lacks and the entries that they lead to. Add them to `head`."""
        new: list[Change] = []
        results: dict[str, Entries] = {}
        for change in changes:
            key, dot = change.key, (change.writer, change.number)
            if key == UPLOAD and not head.covers(dot):
                if not gaps and dot != head.next(change.writer):
                    raise CorruptData(f"an upload to {self} comes before a change that it depends on")
                results |= self._uploaded(read_upload(change.delta), head, results)
                head.join(dict(change.dots))
                new.append(change)
            elif not head.covers(dot):
                delta = Delta.decode(dot, change.delta)
                if not gaps and not delta.ready(head):
                    raise CorruptData(f"a change of {self} comes before a change that it depends on")
                results[key] = (results[key] if key in results else self.latest(key)).apply(delta)
                head[change.writer] = change.number
                new.append(change)
        return new, results

    def _stage(
        self, record: _Applied, results: dict[str, Entries], then: Callable[[], None] | None = None
    ) -> asyncio.Future[None]:
        durable = self._append(record, partial(self._publish, record, results, then))
        self._staged.update(dict.fromkeys(results, results))
        for change in record.changes:
            self._head[change.writer] = change.number
            if change.key == UPLOAD:
                self._head.join(dict(change.dots))
        return durable

    def _append(self, record: object, publish: Callable[[], None] = lambda: None) -> asyncio.Future[None]:
        return self._storage.append(self.name, _encode(record), publish)

    async def flush(self) -> None:
        """Return once the changes that are staged now are durable."""
        await self._append(_Applied([]))

    def _publish(
        self, record: _Applied, results: dict[str, Entries], then: Callable[[], None] | None = None
    ) -> None:
        for key, entries in results.items():
            self.table.set(key, entries)
            if self._staged.get(key) is results:
                del self._staged[key]
        self._retain(record.changes)
        self._storage.receipts.note(record.changes)
        self._notify(results)
        if then is not None:
            then()

    def _retain(self, changes: Iterable[Change]) -> None:
        for change in changes:
            self.history.append(change)
            self._raise(change.writer, change.number)
            for dot in change.dots if change.key == UPLOAD else ():
                if not self.seen.covers(dot):
                    self._raise(*dot)

    def _advance(self, seen: Mapping[int, int]) -> None:
        """Cover dots whose changes never came one by one, and so cannot be passed on that way."""
        for writer, number in seen.items():
            if number > self.seen.get(writer, 0):
                self.history.truncate({writer: number})
                self._raise(writer, number)

    def _raise(self, writer: int, number: int) -> None:
        self.seen[writer] = number
        self.revision += 1
        self._raised.pop(writer, None)
        self._raised[writer] = self.revision

    async def join(self, table: Table, seen: VersionVector) -> None:
        """Merge the state of another replica. It takes effect all at once.

        The merge runs on a snapshot, a slice at a time, while reads and writes continue. Writes pause only at
        the end, when the keys that they have touched are merged again.
        """
        async with self._storage.bulk:
            await self._unpaused()
            joined, changed, chunks = self.table.copy(), list[str](), 0
            touched: dict[str, None] = {}

            async def merge_keys(keys: Iterator[str], ours: Table, our_seen: VersionVector) -> None:
                nonlocal chunks
                # As in a rebuild: this copy has seen none of the other's writes, so it has deleted none.
                unrelated = our_seen.keys().isdisjoint(seen)
                while part := list(itertools.islice(keys, _SLICE)):
                    rows = []
                    for key in part:
                        if unrelated and ours.get(key) is None and (packed := table.get(key)):
                            joined.set_packed(key, packed)
                            rows.append((key, packed))
                            continue
                        before = after = ours.entries(key)
                        if ours.get(key) != table.get(key):
                            after = merge(before, our_seen, table.entries(key), seen)
                        if after is not before or key in touched:
                            joined.set(key, after)
                            rows.append((key, joined.get(key) or after))
                    changed.extend(key for key, _ in rows)
                    for chunk in encode_rows(rows):
                        await self._append(_Rows(chunk))
                        chunks += 1
                    await asyncio.sleep(0)

            def touch(keys: Collection[str]) -> None:
                touched.update(dict.fromkeys(keys))

            def publish() -> None:
                self.table = joined
                self._advance(seen)
                self._head = self.seen.copy()
                self._resume()
                self._notify(changed)

            self.listeners.append(touch)
            try:
                ours, our_seen = self.snapshot()
                await merge_keys(_all_keys(ours, table), ours, our_seen)
                self._paused, rollbacks = True, self.rollbacks
                await self.flush()
                await merge_keys(iter(list(touched)), self.table, self.seen)
                if rollbacks != self.rollbacks:  # That has ended the pause.
                    raise Unavailable(f"the disk failed while a state of {self} was merged")
                durable = self._append(_Joined(seen, chunks), publish)
            except BaseException:
                self._resume()
                raise
            finally:
                self.listeners.remove(touch)
            await durable

    async def drop(self, safe: Callable[[], bool]) -> None:
        """Empty this copy, if no write is under way and `safe` says that its replicas have all of it."""
        async with self._storage.bulk:
            if not self._paused and self._head == self.seen and safe():
                durable = self._append(_Dropped(), self._reset)
                self._paused = True
                await durable

    async def replay(self, encoded: bytes) -> None:
        """Apply a record of the journal. Call `roll_back` after the last one."""
        match record := _decode(encoded):
            case _Applied():
                self._publish(record, self._evaluate(record.changes, VersionVector(), gaps=True)[1])
            case _Rows():
                self._chunks.append(record.chunk)
            case _Joined():
                for chunk in self._chunks[len(self._chunks) - record.chunks :]:
                    load_rows(self.table, chunk)
                    await asyncio.sleep(0)
                self._chunks.clear()
                self._advance(record.seen)
            case _Retained():
                self._retain(record.changes)
            case _:
                self._reset()

    def checkpoint(self) -> Iterator[bytes]:
        """Return records that restore the state of this moment. They are encoded as they are consumed."""
        return map(_encode, _records(self.table.copy(), self.history.copy(), self.seen.copy()))


def _records(table: Table, history: History, seen: VersionVector) -> Iterator[object]:
    changes, chunks = iter(history), 0
    while part := list(itertools.islice(changes, _SLICE)):
        yield _Retained(part)
    for chunk in encode_rows(table.items()):
        yield _Rows(chunk)
        chunks += 1
    yield _Joined(seen, chunks)


def _all_keys(*tables: Table) -> Iterator[str]:
    keys = heapq.merge(*((key for key, _ in table.items()) for table in tables))
    return (key for key, _ in itertools.groupby(keys))


def encode_delta(delta: Delta, key: str) -> bytes:
    """Return a delta as it is stored and sent. Raises `TooLarge`."""
    encoded = delta.encode()
    if len(encoded) > MAX_DELTA_BYTES:
        raise TooLarge(
            f"an update of {key!r} takes {len(encoded):,} bytes, and the limit is {MAX_DELTA_BYTES:,}",
            hint="split it into several updates, or store large values elsewhere and keep a reference",
        )
    return encoded
