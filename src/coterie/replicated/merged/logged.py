"""The records of the Log, and `Logged`: the state that follows from them and from nothing else. No I/O."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from coterie._core.codec.payloads import PayloadHook
from coterie._core.codec.records import record_decoder
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.log import Stored
from coterie.errors import CorruptData

from ..crdt import EMPTY, CrdtEntries, Dot, VersionVector
from .changes import Effect, Numbers, ReplicaChange, ReplicaState, patching
from .patches import Patch, Spans
from .table import encode_rows

__all__ = [
    "Began",
    "Delivered",
    "KeeperTurn",
    "LogPosition",
    "LogRecord",
    "Logged",
    "LoggedHead",
    "RecordCodec",
    "Redone",
    "Uploaded",
]

_log = logging.getLogger("coterie.replication")

MARKS = 8
"""The keeper makes a mark once a day. What had arrived by the oldest of so many is *stable*."""


class _Record(msgspec.Struct, frozen=True, array_like=True):
    generation: int
    """Readers skip the records of all generations but the current one."""


class Began(_Record, frozen=True, tag=0):
    """The Log is new, or the engine was restored. The generation `next` follows."""

    next: int
    base: int
    """The id of the last record that counts. If the Log has lost it, the snapshot ends with it."""


class Delivered(_Record, frozen=True, tag=1):
    """A part of a node's tail."""

    changes: list[ReplicaChange]


class Uploaded(_Record, frozen=True, tag=2):
    """Changes of an edge node. They count only if they follow the last ones of their writers."""

    patches: list[Patch]
    spans: Spans


class KeeperTurn(_Record, frozen=True, tag=3):
    """What a keeper does. It counts only if it follows the turn `after`, so two keepers do no harm."""

    after: int
    changes: list[ReplicaChange]
    relayed: list[str] = []
    """The intents of the outbox that the changes come from."""
    marked_at: float = 0.0


class Redone(_Record, frozen=True, tag=4):
    """Changes from before a restore, under new dots. They count only if `spans` continues their former ones.

    So each counts once, however many copies of its disk there are.
    """

    changes: list[ReplicaChange]
    spans: Spans


LogRecord: TypeAlias = Began | Delivered | Uploaded | KeeperTurn | Redone
_UNION: Any = LogRecord
_read_record: Callable[[bytes], tuple[bytes, LogRecord]] = record_decoder(
    tuple[bytes, _UNION], "a record of eventual or causal maps"
)
_encode = msgspec.msgpack.Encoder().encode


class LogPosition(NamedTuple):
    """A record in the Log. If another one is at its offset later, the Log was restored."""

    offset: int = 0
    id: int = 0

    @classmethod
    def of(cls, stored: Stored) -> LogPosition:
        """Return the position of a record."""
        return cls(stored.offset, int.from_bytes(blake2b(stored.record.value, digest_size=7).digest()))


class RecordCodec(NamedTuple):
    """Writes and reads the records of the log `name`."""

    name: str
    payload_hook: PayloadHook
    entropy: Entropy

    def encode(self, record: LogRecord) -> bytes:
        """Return a record as the Log takes it. No two are the same, so that a hash can be its id."""
        return self.payload_hook.encode(_encode((self.entropy.secret(8), record)))

    def decode(self, stored: Stored) -> LogRecord | None:
        """Return a record of the Log, or None for one that no node can read. Raises `UndecodablePayload`."""
        payload = self.payload_hook.decode(stored.record.value)
        try:
            return _read_record(payload)[1]
        except CorruptData as error:
            _log.error("all nodes skip the record %d of %r: %s", stored.offset, self.name, error.message)
            return None


class LoggedHead(msgspec.Struct, kw_only=True):
    """All of a `Logged` but its keys and its version vector."""

    position: LogPosition = LogPosition()
    time: float = 0.0
    """The position and the time of its last record."""
    count: int = 0
    size: int = 0
    """How many records it has read, and their bytes."""
    generations: tuple[int, ...] = (0,)
    turn: int = 0
    """The id of the last turn that counts."""
    relayed: tuple[str, ...] = ()
    """The intents of the last turn that had any. They may still be in the outbox."""
    relays: int = 0
    """How many turns have had intents."""
    marks: tuple[Numbers, ...] = ()
    marked_at: float = 0.0
    redone: Numbers = {}
    """The last former dots of the changes that were made again. These writers have ended."""


_read_head = record_decoder(tuple[LoggedHead, Numbers], "the head of a snapshot")


class Logged(ReplicaState):
    """Every node that has read the same records has the same one. A snapshot is one of these."""

    def __init__(self) -> None:
        super().__init__()
        self.head: LoggedHead = LoggedHead()
        self.on_kept: Callable[[str, Dot, CrdtEntries, CrdtEntries], None] | None = None
        """Is called for each change of a keeper, with the entries before and after it."""

    @property
    def generation(self) -> int:
        """A random, even number; 0 before the first record."""
        return self.head.generations[-1]

    @property
    def keeper(self) -> int:
        """All keepers of a generation are one writer. So a fold that one begins, the next can finish."""
        return self.generation + 1

    @property
    def stable(self) -> VersionVector:
        """The changes that arrived before the horizon. Nobody waits for what is concurrent with them."""
        return VersionVector(self.head.marks[0] if len(self.head.marks) == MARKS else {})

    def last_of(self, writer: int) -> int:
        """Return the number of a writer's last change, as it was or made again after a restore."""
        return self.head.redone.get(writer) or self.seen.get(writer, 0)

    def has(self, dot: Dot) -> bool:
        """Return whether the Log has had this change, or a later one of its writer."""
        return dot[1] <= self.last_of(dot[0])

    def take(self, stored: Stored, record: LogRecord | None) -> Iterator[Effect]:
        """Apply the next record, and yield each effect as soon as it has happened."""
        head = self.head
        head.position, head.time, head.count = LogPosition.of(stored), stored.time, head.count + 1
        head.size += len(stored.record.value)
        if record is None or record.generation != self.generation:
            return
        if isinstance(record, Began):
            head.generations += (record.next,)
        elif isinstance(record, Uploaded):
            if all(after == self.seen.get(writer, 0) for writer, (after, _) in record.spans.items()):
                dots = ((writer, last) for writer, (_, last) in record.spans.items())
                yield self.carry_out(patching(dots, record.patches))
        elif isinstance(record, Delivered) or self._counts(record):
            for change in (each for each in record.changes if each.dot[0] not in head.redone):
                before = self.get(change.key) if self.on_kept else EMPTY
                try:
                    effect = self.apply(change)
                except CorruptData as error:
                    _log.error("all nodes skip a change in the record %d: %s", stored.offset, error.message)
                    continue
                if effect and self.on_kept and isinstance(record, KeeperTurn):
                    self.on_kept(change.key, change.dot, before, self.get(change.key))
                yield from (effect,) if effect else ()

    def _counts(self, record: KeeperTurn | Redone) -> bool:
        if isinstance(record, KeeperTurn):
            return self._has_won(record)
        if any(after != self.last_of(writer) for writer, (after, _) in record.spans.items()):
            return False
        self.head.redone = self.head.redone | {writer: last for writer, (_, last) in record.spans.items()}
        return True

    def _has_won(self, turn: KeeperTurn) -> bool:
        head = self.head
        if turn.after != head.turn:
            return False
        head.turn = head.position.id
        if turn.relayed:
            head.relayed, head.relays = tuple(turn.relayed), head.relays + 1
        if turn.marked_at:
            head.marks, head.marked_at = (*head.marks, dict(self.seen))[-MARKS:], turn.marked_at
        return True

    def parts(self) -> Iterator[bytes]:
        """Return this moment's state: what `begin_with` takes, and then chunks for `load_rows`."""
        head, seen, table = replace(self.head), self.seen.copy(), self.table.copy()

        def encoded() -> Iterator[bytes]:
            yield _encode((head, seen))
            yield from encode_rows(table.items())

        return encoded()

    def begin_with(self, first: bytes) -> None:
        """Take the first of `parts`."""
        self.head, seen = _read_head(first)
        self.seen: VersionVector = VersionVector(seen)
