"""The record types of a map's Log, and `LogState`, the state built from those records alone. No I/O."""

import logging
from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from coterie._core.codec.payloads import PayloadHook
from coterie._core.codec.records import record_decoder
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.log import Stored
from coterie.errors import CorruptData

from ...crdt import EMPTY, CrdtEntries, Dot, VersionVector
from .changes import Effect, Numbers, ReplicaChange, ReplicaState, patch_effect
from .patches import Patch, Spans
from .table import encode_rows

_log = logging.getLogger("coterie.replication")

MARKS = 8
"""How many daily marks of the version vector are kept. Tombstones before the oldest are collected."""


class _Record(msgspec.Struct, frozen=True, array_like=True):
    generation: int
    """The Log's epoch, which changes with each restore. Readers skip the records of other generations."""


class GenerationStarted(_Record, frozen=True, tag=0):
    """A record that starts the generation `next`, because the Log is new or the engine was restored."""

    next: int
    base: int
    """The id of the record that the new generation builds on. If the Log lost it, the snapshot ends there."""


class Delivered(_Record, frozen=True, tag=1):
    """A Log record with a batch of changes that a node had stored locally."""

    changes: list[ReplicaChange]


class Uploaded(_Record, frozen=True, tag=2):
    """A Log record with an edge's upload. It is skipped unless it directly follows each writer's updates."""

    patches: list[Patch]
    spans: Spans


class CompactionRound(_Record, frozen=True, tag=3):
    """A Log record with the compactor's changes: relayed updates, expiry or garbage collection.

    The record is skipped unless `after` is the id of the latest round, so two compactors do no harm.
    """

    after: int
    changes: list[ReplicaChange]
    relayed: list[str] = []
    """The names of the outbox entries that this record's changes come from."""
    marked_at: float = 0.0


class Redone(_Record, frozen=True, tag=4):
    """A Log record with undelivered changes from before a restore, redone under new dots.

    `spans` has their original update numbers. The record is skipped unless those directly follow the numbers
    in the Log, so each change applies once even if its node's disk was cloned.
    """

    changes: list[ReplicaChange]
    spans: Spans


LogRecord = GenerationStarted | Delivered | Uploaded | CompactionRound | Redone
_UNION: Any = LogRecord
_read_record: Callable[[bytes], tuple[bytes, LogRecord]] = record_decoder(
    tuple[bytes, _UNION], "a record of eventual or causal maps"
)
_encode = msgspec.msgpack.Encoder().encode


class LogPosition(NamedTuple):
    """The offset and hash of a Log record. A different hash at that offset reveals a restore."""

    offset: int = 0
    id: int = 0

    @classmethod
    def of(cls, stored: Stored) -> LogPosition:
        """Return the position of a record."""
        return cls(stored.offset, int.from_bytes(blake2b(stored.record.value, digest_size=7).digest()))


class RecordCodec(NamedTuple):
    """Encodes and decodes the records of the log `name`, applying the app's payload codec."""

    name: str
    payload_hook: PayloadHook
    entropy: Entropy

    def encode(self, record: LogRecord) -> bytes:
        """Encode a record for the Log, with a random nonce so that its hash is a unique id."""
        return self.payload_hook.encode(_encode((self.entropy.secret(8), record)))

    def decode(self, stored: Stored) -> LogRecord | None:
        """Decode a Log record, or return None if it is corrupt. Raises `UndecodablePayload`."""
        payload = self.payload_hook.decode(stored.record.value)
        try:
            return _read_record(payload)[1]
        except CorruptData as error:
            _log.error("skipping the unreadable record %d of %r: %s", stored.offset, self.name, error.message)
            return None


class LogStateHead(msgspec.Struct, kw_only=True):
    """The metadata of the state built from a Log: the read position, and the compactor's bookkeeping."""

    position: LogPosition = LogPosition()
    time: float = 0.0
    """The timestamp of the last Log record that was read."""
    count: int = 0
    """The number of Log records that were read."""
    size: int = 0
    """The total size of the Log records that were read, in bytes."""
    generations: tuple[int, ...] = (0,)
    turn: int = 0
    """The record id of the last compaction round that took effect."""
    relayed: tuple[str, ...] = ()
    """The names of the last batch of outbox entries that was relayed. They may not be deleted yet."""
    relays: int = 0
    """The number of batches that were relayed from the outbox to the Log."""
    marks: tuple[Numbers, ...] = ()
    marked_at: float = 0.0
    redone: Numbers = {}
    """For each writer whose changes were redone after a restore, the last original update number."""


_read_head = record_decoder(tuple[LogStateHead, Numbers], "the head of a snapshot")


class LogState(ReplicaState):
    """The state built from the Log alone. It is identical on all nodes that have read the same records."""

    def __init__(self) -> None:
        super().__init__()
        self.head: LogStateHead = LogStateHead()
        self.on_compactor_change: Callable[[str, Dot, CrdtEntries, CrdtEntries], None] | None = None
        """A callback for each change by the compactor.

        It gets the key, the dot, and the old and new entries.
        """

    @property
    def generation(self) -> int:
        """The id of the Log's epoch, which changes with each restore: random and even, or 0 at first."""
        return self.head.generations[-1]

    @property
    def compactor_writer(self) -> int:
        """The writer id that all compactors of a generation share, so one can finish another's work."""
        return self.generation + 1

    @property
    def stable(self) -> VersionVector:
        """The version vector of a week or more ago. Tombstones that it covers may be garbage-collected."""
        return VersionVector(self.head.marks[0] if len(self.head.marks) == MARKS else {})

    def last_of(self, writer: int) -> int:
        """Return the number of a writer's last change in the Log, including those redone after a restore."""
        return self.head.redone.get(writer) or self.seen.get(writer, 0)

    def has(self, dot: Dot) -> bool:
        """Return whether the Log has had this change, or a later one of its writer."""
        return dot[1] <= self.last_of(dot[0])

    def take(self, stored: Stored, record: LogRecord | None) -> Iterator[Effect]:
        """Apply the next Log record, and yield the effect of each change right after applying it."""
        head = self.head
        head.position = LogPosition.of(stored)
        head.time = stored.time
        head.count += 1
        head.size += len(stored.record.value)
        if record is None or record.generation != self.generation:
            return
        if isinstance(record, GenerationStarted):
            head.generations += (record.next,)
        elif isinstance(record, Uploaded):
            if all(after == self.seen.get(writer, 0) for writer, (after, _) in record.spans.items()):
                dots = ((writer, last) for writer, (_, last) in record.spans.items())
                yield self.apply_effect(patch_effect(dots, record.patches))
        elif isinstance(record, Delivered) or self._accept(record):
            for change in record.changes:
                if change.dot[0] in head.redone:
                    continue
                before = self.get(change.key) if self.on_compactor_change else EMPTY
                try:
                    effect = self.apply(change)
                except CorruptData as error:
                    _log.error(
                        "skipping an invalid change in the record %d: %s", stored.offset, error.message
                    )
                    continue
                if effect is None:
                    continue
                if self.on_compactor_change and isinstance(record, CompactionRound):
                    self.on_compactor_change(change.key, change.dot, before, self.get(change.key))
                yield effect

    def _accept(self, record: CompactionRound | Redone) -> bool:
        if isinstance(record, CompactionRound):
            return self._accept_round(record)
        if any(after != self.last_of(writer) for writer, (after, _) in record.spans.items()):
            return False
        self.head.redone = self.head.redone | {writer: last for writer, (_, last) in record.spans.items()}
        return True

    def _accept_round(self, turn: CompactionRound) -> bool:
        head = self.head
        if turn.after != head.turn:
            return False
        head.turn = head.position.id
        if turn.relayed:
            head.relayed = tuple(turn.relayed)
            head.relays += 1
        if turn.marked_at:
            head.marks = (*head.marks, dict(self.seen))[-MARKS:]
            head.marked_at = turn.marked_at
        return True

    def parts(self) -> Iterator[bytes]:
        """Serialize the current state: first the metadata for `load_head`, then chunks for `load_rows`."""
        head = replace(self.head)
        seen = self.seen.copy()
        table = self.table.copy()

        def encoded() -> Iterator[bytes]:
            yield _encode((head, seen))
            yield from encode_rows(table.items())

        return encoded()

    def load_head(self, first: bytes) -> None:
        """Restore the metadata and the version vector from the first chunk that `parts` returned."""
        self.head, seen = _read_head(first)
        self.seen: VersionVector = VersionVector(seen)
