"""The oracle of eventual and causal maps. It works on entries, so it serves every type. No I/O.

A state *reflects* a write if it holds nothing that the write has replaced, and all that the write has added,
unless it reflects a write that has replaced that. A *session* is a chain of operations that pass
tokens on. The oracle tracks its causal past by itself, and never looks inside a token.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from coterie.replicated.crdt import CrdtEntries, Dot

from ...history.checkers.causal import GUARANTEES
from .broken import Broken
from .evidence import Noted

__all__ = ["DeltaWrite", "KeyHistory", "Past"]

_EntryId: TypeAlias = tuple[bytes, int, int]


class Past(NamedTuple):
    """The writes that a session must see, as bit sets, in the order of `GUARANTEES`."""

    written: int = 0
    read: int = 0
    written_before: int = 0
    """What the authors of `read` had written earlier."""
    read_before: int = 0
    """What they had read earlier."""
    remote: int = 0

    def join(self, other: Past) -> Past:
        """Return the past of a session that continues both."""
        return Past(*(ours | theirs for ours, theirs in zip(self, other, strict=True)))

    def after_reading(self, write: DeltaWrite) -> Past:
        """Return the past once the session has seen `write`."""
        if self.read & write.bit:
            return self
        written, read, before, earlier, remote = write.past
        return self.join(Past(0, write.bit, written, read, before | earlier | remote))


@dataclass(slots=True, eq=False)
class DeltaWrite:
    """A delta that a replica has tried to store."""

    bit: int
    added: set[_EntryId]
    replaced: set[_EntryId]
    acknowledged: Noted | None = None
    past: Past = field(default_factory=Past)
    is_durable: bool = False
    """Whether its author was told that the engine has it."""


class KeyHistory:
    """All writes of one key."""

    def __init__(self) -> None:
        self.writes: dict[Dot, DeltaWrite] = {}
        self._replacers: defaultdict[_EntryId, list[Dot]] = defaultdict(list)

    def add(self, dot: Dot, before: CrdtEntries, after: CrdtEntries, number: int) -> None:
        """Note the universe's write with this `number`, by what it did on its own replica."""
        old, new = _ids(before), _ids(after)
        if (known := self.writes.get(dot)) is not None:
            if (known.added, known.replaced) == (new - old, old - new):  # Every node reads a keeper's write.
                return
            for entry in self.writes.pop(dot).replaced:  # The disk has refused it, so its dot was free again.
                self._replacers[entry].remove(dot)
        write = self.writes[dot] = DeltaWrite(1 << number, new - old, old - new)
        for entry in write.replaced:
            self._replacers[entry].append(dot)

    def shown_by(self, entries: CrdtEntries, past: Past) -> Past:
        """Return the past of a session that has read `entries`."""
        for _, writer, number, _ in entries:
            if (write := self.writes.get((writer, number))) is not None:
                past = past.after_reading(write)
        return past

    def check(
        self, read: Noted, state: CrdtEntries, writes: Iterable[DeltaWrite], promise: str = ""
    ) -> Broken | None:
        """Return how `state` fails to reflect one of `writes`, if it does."""
        held, reflected = _ids(state), set[Dot]()

        def has_lost(write: DeltaWrite) -> bool:
            return any(reflected.isdisjoint(self._replacers[each]) for each in write.added - held)

        for dot, write in reversed(self.writes.items()):
            if write.replaced.isdisjoint(held) and not has_lost(write):
                reflected.add(dot)
        for write in writes:
            if not write.replaced.isdisjoint(held):
                anomaly, problem = "resurrected", "still holds what was deleted or replaced by"
            elif has_lost(write):
                anomaly, problem = "lost", "lacks"
            else:
                continue
            done = write.acknowledged
            which = (
                f"the update on {done.host} at {done.start_ns / 1e9:.3f} s" if done else "an earlier update"
            )
            return Broken(
                f"merged maps: {promise or anomaly}",
                f"{read.key!r}, as read on {read.host}, {problem} {which}",
                tuple(each.interval() for each in (done, read) if each),
            )
        return None

    def check_session(self, read: Noted, state: CrdtEntries, past: Past) -> Broken | None:
        """Return the session guarantee that a read breaks, if there is one."""
        checked = 0
        for guarantee, bits in zip(GUARANTEES, past, strict=True):
            if new := bits & ~checked:
                writes = (each for each in self.writes.values() if each.bit & new)
                if broken := self.check(read, state, writes, guarantee):
                    return broken
            checked |= bits
        return None


def _ids(entries: CrdtEntries) -> set[_EntryId]:
    return {entry[:3] for entry in entries}
