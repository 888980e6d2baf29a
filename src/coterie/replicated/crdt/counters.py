"""A PN-counter with observed reset.

Each writer keeps a running total. A *run* is a series of additions by one writer, identified by the dot of
its first addition. A reset removes the totals that it sees. Their writers may be adding to them concurrently,
so the reset also leaves a tombstone for each run, with the amount that no longer counts (compare Weidner and
Almeida, "An oblivious observed-reset embeddable replicated counter", 2022).

| path      | content                                    |
|-----------|--------------------------------------------|
| `c`       | a total: first number of the run, amount   |
| `c-` run  | a tombstone: last number seen, amount      |
| `c?`      | a claim: the dots of totals to fold        |
| `c=`      | a folded total: number of the claim, amount|
"""

from collections.abc import Container, Iterable, Iterator
from typing import Any

from coterie._core.codec.hooks import ENCODER
from coterie.errors import InvalidArgument

from . import paths, tree
from .dots import Dot, VersionVector
from .entries import CrdtDraft, CrdtEntries, Entry
from .kinds import Kind, Mergeable
from .paths import CLAIM, FOLDED, RESET, read_claim, read_total

_RANGE = range(-(2**63), 2**63)
_LARGE = 2**48


class PNCounter(Mergeable):
    """An integer that every node can increase and decrease. Every addition counts exactly once.

    It cannot enforce a limit, such as "never below zero". Use a strong map for that.
    """

    __slots__ = ()
    _tag = paths.COUNTER

    @classmethod
    def _name(cls) -> str:
        # Stored type shapes and edge nodes identify the type by the name "Counter".
        return "Counter" if cls is PNCounter else super()._name()

    @property
    def value(self) -> int:
        """The sum of all additions that no reset has seen."""
        entries = self._entries
        path = self._kind.path
        return sum(_amount(entries, path, each) for each in totals(entries, path))

    def add(self, amount: int = 1) -> None:
        """Add `amount`, which may be negative. Raise `InvalidArgument` if the value would exceed 64 bits."""
        draft = self._draft()
        path = self._kind.path
        if type(amount) is not int:
            raise InvalidArgument(
                f"the amount for a PNCounter must be an integer, got {amount!r}",
                hint="count in a smaller unit, such as cents",
            )
        writer, number = draft.dot
        own = tree.between(draft.entries.root, (path, writer), (path, writer + 1))
        if own:
            first, total = read_total(own[0][3])
        else:
            first = number
            total = 0
        # Summing all totals is slow, so check for overflow only if this writer's total is large.
        if abs(total + amount) > _LARGE and (total + amount not in _RANGE or self._overflows(amount)):
            raise InvalidArgument(
                "a PNCounter, and the total that each node adds to it, must fit in 64 bits",
                hint="count in a larger unit, or reset it",
            )
        if amount:
            draft.put(path, ENCODER.encode((first, total + amount)), own)

    def _overflows(self, amount: int) -> bool:
        value = self.value  # Concurrent additions may have pushed it out of range already.
        return value + amount not in _RANGE and abs(value + amount) > abs(value)

    def reset(self) -> None:
        """Subtract the additions that this node has seen. Concurrent additions still count."""
        draft = self._draft()
        path = self._kind.path
        for entry in totals(draft.entries, path) + draft.entries.at(path + CLAIM):
            at, writer, number, content = entry
            draft.drop([entry])
            if writer != draft.dot[0] and at != path + FOLDED:
                first, total = read_total(content) if at == path else (number, 0)
                draft.put(tombstone(path, writer, first), ENCODER.encode((number, total)))

    @classmethod
    def _plain_type(cls, kind: Kind[Any]) -> type[int]:
        return int

    def _assign(self, plain: int) -> None:
        self.reset()
        self.add(plain)

    def _plain(self) -> int:
        return self.value

    def __int__(self) -> int:
        return self.value


def totals(entries: CrdtEntries, path: bytes) -> tuple[Entry, ...]:
    """Return the entries with the per-writer totals of the counter at `path`, and with sums of them."""
    return entries.at(path) + entries.at(path + FOLDED)


def is_total(path: bytes) -> bool:
    """Return whether a path is that of a writer's running total."""
    return path.endswith(paths.COUNTER) and paths.head(path) == path


def tombstone(path: bytes, writer: int, first: int) -> bytes:
    """Return the path of the tombstone that resets `writer`'s additions from update `first` on."""
    return path + RESET + paths.DOT.pack(writer, first)


def run_of(path: bytes) -> Dot | None:
    """Return the dot of the first addition that a counter's tombstone resets, or None for other paths."""
    head = paths.head(path)
    is_tombstone = head.endswith(paths.COUNTER) and path.startswith(head + RESET)
    return paths.DOT.unpack(path[len(head) + 1 :]) if is_tombstone else None


def _amount(entries: CrdtEntries, path: bytes, entry: Entry) -> int:
    """Return the amount that one writer's total contributes to a counter, after subtracting resets."""
    first, total = read_total(entry[3])
    resets = entries.at(tombstone(path, entry[1], first))
    if not resets:
        return total
    if entry[0] != path:  # A reset cancels a folded total as a whole.
        return 0
    _, reset_amount = max(read_total(each[3]) for each in resets)
    return total - reset_amount


def spent_resets(entries: CrdtEntries, path: bytes) -> list[Entry]:
    """Return a counter's reset tombstones that are obsolete, because the totals they cancel are gone."""
    needed = {tombstone(path, entry[1], read_total(entry[3])[0]) for entry in totals(entries, path)}
    return [entry for entry in entries.under(path + RESET) if entry[0] not in needed]


def fold(draft: CrdtDraft, path: bytes, stable: VersionVector, ended: Container[int]) -> None:
    """Perform the next of two steps that replace the totals of `ended` writers with their sum.

    The first step writes a claim on those totals. Once the claim is stable, every concurrent reset or claim
    has arrived here, and any later reset sees the claim and cancels the sum as a whole. Only then does the
    second step write the sum. That step also leaves tombstones, because a writer that seemed to have ended
    may only have been silent.
    """
    claims = draft.entries.at(path + CLAIM)
    if not all(stable.covers(claim[1:3]) for claim in claims):
        return
    free = {entry[1:3]: entry for entry in totals(draft.entries, path)}
    for claim in claims:  # If concurrent claims name the same total, the first claim in this order wins.
        if claim[1] in ended:
            draft.drop([claim])
            return
        won = [free.pop(dot) for dot in sorted(read_claim(claim[3])) if dot in free]
        if claim[1] == draft.dot[0]:
            amount = sum(_amount(draft.entries, path, each) for each in won)
            if amount in _RANGE:
                draft.drop([claim, *won])
                draft.put(path + FOLDED, ENCODER.encode((claim[2], amount)) if won else None, ())
                for at, writer, number, content in won:
                    if at == path:
                        first, total = read_total(content)
                        draft.put(tombstone(path, writer, first), ENCODER.encode((number, total)))
            return
    dots = [dot for dot, entry in free.items() if dot[0] in ended or entry[0] != path]
    if len(dots) > 1:
        draft.put(path + CLAIM, ENCODER.encode(dots), ())


def missed_resets(
    gone: Iterable[Entry], unsent: Iterable[Entry], theirs: Iterable[Entry], dot: Dot
) -> Iterator[Entry]:
    """Yield tombstones for the counter totals that an edge kept adding to while the centre reset them.

    The centre garbage-collects its own tombstones without waiting for edges. But only a reset removes an
    edge's total without replacing it. So a total was reset if it is in `gone`, the centre's entries
    (`theirs`) have no successor of it, and the edge's successor is still `unsent`.
    """

    def runs(entries: Iterable[Entry]) -> dict[tuple[bytes, int, int], Entry]:
        found = (each for each in entries if is_total(each[0]))
        return {(each[0], each[1], read_total(each[3])[0]): each for each in found}

    ended = runs(gone)
    if not ended:
        return
    for run in (ended.keys() & runs(unsent)) - runs(theirs).keys():
        path, writer, number, content = ended[run]
        first, total = read_total(content)
        yield tombstone(path, writer, first), *dot, ENCODER.encode((number, total))
