"""The test oracle for eventual and causal maps. It compares raw CRDT entries of any type, without I/O.

A state *reflects* a write if it holds nothing that the write has replaced, and all that the write has added,
unless it reflects a write that has replaced that. A *session* is a chain of operations that pass
tokens on. The oracle tracks its causal past by itself, and never looks inside a token.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from coterie.replicated.crdt import CrdtEntries, Dot

from ....history.checkers.causal import GUARANTEES
from ..recording.entries import RecordedOperation
from .broken import BrokenPromise

type _EntryId = tuple[bytes, int, int]


class CausalPast(NamedTuple):
    """A session's causal past: the writes it must see, as one bit set for each of `GUARANTEES`."""

    written: int = 0
    read: int = 0
    written_before: int = 0
    """The earlier writes of the sessions whose writes this session has read."""
    read_before: int = 0
    """The writes that other sessions had read before making the writes that this session has read."""
    remote: int = 0
    """The remaining, more indirect causal dependencies."""

    def join(self, other: CausalPast) -> CausalPast:
        """Return the union of two causal pasts."""
        return CausalPast(*(ours | theirs for ours, theirs in zip(self, other, strict=True)))

    def after_reading(self, write: DeltaWrite) -> CausalPast:
        """Return this causal past, extended by `write` and its dependencies."""
        if self.read & write.bit:
            return self
        written, read, before, earlier, remote = write.past
        return self.join(CausalPast(0, write.bit, written, read, before | earlier | remote))


@dataclass(slots=True, eq=False)
class DeltaWrite:
    """A delta that a replica has tried to store."""

    bit: int
    added: set[_EntryId]
    replaced: set[_EntryId]
    acknowledged: RecordedOperation | None = None
    past: CausalPast = field(default_factory=CausalPast)
    is_durable: bool = False
    """Whether the write was acknowledged as stored in the engine."""


class KeyHistory:
    """All writes of one key."""

    def __init__(self) -> None:
        self.writes: dict[Dot, DeltaWrite] = {}
        self._replacers: defaultdict[_EntryId, list[Dot]] = defaultdict(list)

    def add(self, dot: Dot, before: CrdtEntries, after: CrdtEntries, number: int) -> None:
        """Record a write as the change from `before` to `after`. `number` is its bit in a `CausalPast`."""
        old = _ids(before)
        new = _ids(after)
        known = self.writes.get(dot)
        if known is not None:
            if (known.added, known.replaced) == (new - old, old - new):
                # Every node reports a write that the compactor made.
                return
            for entry in self.writes.pop(dot).replaced:  # The disk has refused it, so its dot was free again.
                self._replacers[entry].remove(dot)
        write = self.writes[dot] = DeltaWrite(1 << number, new - old, old - new)
        for entry in write.replaced:
            self._replacers[entry].append(dot)

    def shown_by(self, entries: CrdtEntries, past: CausalPast) -> CausalPast:
        """Return the causal past `past`, extended by the writes that produced `entries`."""
        for _, writer, number, _ in entries:
            write = self.writes.get((writer, number))
            if write is not None:
                past = past.after_reading(write)
        return past

    def check(
        self, read: RecordedOperation, state: CrdtEntries, writes: Iterable[DeltaWrite], promise: str = ""
    ) -> BrokenPromise | None:
        """Return a violation if `state` has lost one of `writes`, or holds an entry that one replaced."""
        held = _ids(state)
        reflected = set[Dot]()

        def has_lost(write: DeltaWrite) -> bool:
            return any(reflected.isdisjoint(self._replacers[each]) for each in write.added - held)

        for dot, write in reversed(self.writes.items()):
            if write.replaced.isdisjoint(held) and not has_lost(write):
                reflected.add(dot)
        for write in writes:
            if not write.replaced.isdisjoint(held):
                anomaly = "resurrected"
                problem = "still holds what was deleted or replaced by"
            elif has_lost(write):
                anomaly = "lost"
                problem = "lacks"
            else:
                continue
            done = write.acknowledged
            which = "an earlier update"
            if done:
                which = f"the update on {done.host} at {done.start_ns / 1e9:.3f} s"
            return BrokenPromise(
                f"merged maps: {promise or anomaly}",
                f"{read.key!r}, as read on {read.host}, {problem} {which}",
                tuple(each.interval() for each in (done, read) if each),
            )
        return None

    def check_session(
        self, read: RecordedOperation, state: CrdtEntries, past: CausalPast
    ) -> BrokenPromise | None:
        """Return the session guarantee that a read breaks, if there is one."""
        checked = 0
        for guarantee, bits in zip(GUARANTEES, past, strict=True):
            new = bits & ~checked
            if new:
                writes = (each for each in self.writes.values() if each.bit & new)
                broken = self.check(read, state, writes, guarantee)
                if broken:
                    return broken
            checked |= bits
        return None


def _ids(entries: CrdtEntries) -> set[_EntryId]:
    return {entry[:3] for entry in entries}
