"""Causal consistency, and the four session guarantees that it consists of.

An operation causally precedes the later ones of its process, and a write precedes the reads that saw
it; the causal order is what follows from these two (Ahamad and others, Causal memory, Distributed
Computing 9(1), 1995). A vector clock for each operation says how far into each session its past goes.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

from coterie.errors import InvalidArgument

from ..operations import Interval
from ..verdict import Verdict, inconclusive, passed, violated
from .common import freeze, refuse, unwritten
from .graph import components, shortest_path
from .register_operations import READS, WRITES

GUARANTEES = (
    "read-your-writes",
    "monotonic-reads",
    "monotonic-writes",
    "writes-follow-reads",
    "causal-order",
)
_EXPECTED = "f to be read or write"
_DISTINCT = "write distinct values, so that a read tells which write it saw"


def check_causal(
    intervals: Iterable[Interval], *, initial: object = None, guarantees: Sequence[str] = GUARANTEES
) -> Verdict:
    """Decide whether no read shows an effect without its cause. A process is a session.

    `f` is `read` or `write` with distinct values per key. A read is wrong if it returns a value that
    was overwritten by a write in its causal past: then the first of these that fits is broken (Terry and
    others, Session guarantees for weakly consistent replicated data, PDIS 1994):

    - `read-your-writes`: its own session wrote the newer value;
    - `monotonic-reads`: its own session had read the newer value;
    - `monotonic-writes`: it had read a write that another session made after the newer value;
    - `writes-follow-reads`: it had read a write that another session made after reading the newer value;
    - `causal-order`: a longer chain leads to it.

    `guarantees` names those that are promised. All together are causal consistency (CC in Bouajjani,
    Enea, Guerraoui and Hamza, On verifying causal consistency, POPL 2017, whose bad patterns these are);
    the stronger causal memory and causal convergence are not decided. O(n * sessions).
    """
    unknown = set(guarantees) - set(GUARANTEES)
    if isinstance(guarantees, str) or unknown:
        raise InvalidArgument(
            f"invalid guarantees {guarantees!r}", hint=f"expected a list of {', '.join(GUARANTEES)}"
        )
    order = _Causality(intervals, freeze(initial))
    if order.problem is not None:
        return order.problem
    for read, seen in order.source.items():
        if any(newer != seen and order.precedes(seen, newer) for newer in order.last_writes(read)):
            verdict = _classify_violation(order, read, guarantees)
            if not verdict.ok:
                return verdict
    return passed()


class _Causality:
    """The reads and writes of all sessions, numbered in the order in which they began.

    `problem` is the verdict if no causal order can be built, for example because of a cycle, or else None.
    """

    def __init__(self, intervals: Iterable[Interval], initial: Hashable) -> None:
        self.initial = initial
        self.problem: Verdict | None = None
        self.ops: list[Interval] = []
        self.keys: list[Hashable] = []
        self.source: dict[int, int | None] = {}
        """For each read, the index of the write that it saw, or None for the initial value."""
        self.session: dict[int | str, list[int]] = {}
        """For each process, the indexes of its successful operations."""
        self.before: list[int | None] = []
        """For each operation, the index of the previous successful operation of its session."""
        self._gather(intervals)
        if self.problem is None:
            self._compute_clocks()

    def _gather(self, intervals: Iterable[Interval]) -> None:
        kept = [op for op in intervals if self._fits(op)]
        values = {(freeze(op.key), freeze(op.result)) for op in kept if op.f in READS}
        writers: dict[tuple[Hashable, Hashable], int] = {}
        failed: dict[tuple[Hashable, Hashable], Interval] = {}
        for op in kept:
            key = freeze(op.key)
            if op.f in WRITES:
                pair = key, freeze(op.argument)
                if op.outcome == "fail":
                    failed[pair] = op
                    continue
                if op.outcome == "unknown" and pair not in values:
                    continue
                if pair in writers or pair[1] == self.initial:
                    self.problem = inconclusive(f"{op} repeats a value; {_DISTINCT}")
                    return
                writers[pair] = len(self.ops)
            mine = self.session.setdefault(op.process, [])
            self.before.append(mine[-1] if mine else None)
            if op.outcome == "ok":  # one of unknown outcome need not be seen by its own session
                mine.append(len(self.ops))
            self.ops.append(op)
            self.keys.append(key)
        for number, op in enumerate(self.ops):
            if op.f in READS:
                pair = self.keys[number], freeze(op.result)
                if pair not in writers and pair[1] != self.initial:
                    self.problem = unwritten(op, failed.get(pair))
                    return
                self.source[number] = writers.get(pair)

    def _fits(self, op: Interval) -> bool:
        if op.f not in READS | WRITES:
            raise refuse(op, _EXPECTED)
        return op.f in WRITES or op.outcome == "ok"

    def causes(self, number: int) -> Iterator[int]:
        """Yield an operation's direct causes: its predecessor in the session, and the write that it read."""
        before = self.before[number]
        source = self.source.get(number)
        if before is not None:
            yield before
        if source is not None:
            yield source

    def _compute_clocks(self) -> None:
        """Compute each operation's vector clock, in topological order. A cycle sets `problem` instead."""
        waiting = [sum(1 for _ in self.causes(n)) for n in range(len(self.ops))]
        self.effects: list[list[int]] = [[] for _ in self.ops]
        for number in range(len(self.ops)):
            for cause in self.causes(number):
                self.effects[cause].append(number)
        order = deque(n for n, count in enumerate(waiting) if not count)
        sorted_: list[int] = []
        while order:
            number = order.popleft()
            sorted_.append(number)
            for effect in self.effects[number]:
                waiting[effect] -= 1
                if not waiting[effect]:
                    order.append(effect)
        if len(sorted_) < len(self.ops):
            self.problem = self._cycle()
            return
        self._assign_positions()
        for number in sorted_:
            clock = [0] * self.chains
            for cause in self.causes(number):
                clock = list(map(max, clock, self.past[cause], strict=False))
            chain, place = self.where[number]
            clock[chain] = place
            self.past[number] = clock

    def _assign_positions(self) -> None:
        # A write of unknown outcome is a chain of its own: later operations of its process do not follow it.
        chain_of: dict[int | str, int] = {}
        self.where: list[tuple[int, int]] = []
        lengths: list[int] = []
        for op in self.ops:
            chain = len(lengths)
            if op.outcome == "ok":
                chain = chain_of.setdefault(op.process, chain)
            if chain == len(lengths):
                lengths.append(0)
            lengths[chain] += 1
            self.where.append((chain, lengths[chain]))
        self.chains = len(lengths)
        self.past: list[list[int]] = [[] for _ in self.ops]
        self.writes: dict[Hashable, dict[int, tuple[list[int], list[int]]]] = {}
        """By key and session, the writes' positions in that session and their indexes in `ops`."""
        for number, op in enumerate(self.ops):
            if op.f in WRITES:
                chain, place = self.where[number]
                places, numbers = self.writes.setdefault(self.keys[number], {}).setdefault(chain, ([], []))
                places.append(place)
                numbers.append(number)

    def precedes(self, one: int | None, other: int) -> bool:
        """Return whether `one` (None: the initial value) causally precedes `other`."""
        if one is None:
            return True
        chain, place = self.where[one]
        return one != other and self.past[other][chain] >= place

    def last_writes(self, number: int) -> Iterator[int]:
        """Yield each session's last write to the key of the read `number`, within that read's causal past."""
        clock = self.past[number]
        for chain, (places, numbers) in self.writes.get(self.keys[number], {}).items():
            index = bisect_right(places, clock[chain])
            if index:
                yield numbers[index - 1]

    def chain(self, one: int | None, other: int) -> list[Interval]:
        """Return a shortest causal path from `one` to `other`, omitting inner steps within one session."""
        if one is None:
            return []
        path = shortest_path(one, other, lambda number: self.effects[number]) or [one, other]
        return [self.ops[n] for n in self._ends(path)]

    def _ends(self, path: Sequence[int]) -> list[int]:
        inner = [
            here
            for cause, here, effect in zip(path, path[1:], path[2:], strict=False)
            if self.before[here] != cause or self.before[effect] != here
        ]
        return [path[0], *inner, path[-1]]

    def _cycle(self) -> Verdict:
        component = components(range(len(self.ops)), dict(enumerate(self.effects)))[0]
        inside = set(component)
        start = min(component)
        paths = (
            shortest_path(first, start, lambda number: inside.intersection(self.effects[number]))
            for first in self.effects[start]
            if first in inside
        )
        cycle = min((path for path in paths if path is not None), key=len)
        witness = [self.ops[number] for number in cycle]
        text = ", then ".join(map(str, witness))
        return violated(
            "causality-cycle", f"each was the cause of the next, and the last of the first: {text}", witness
        )


def _classify_violation(order: _Causality, read: int, guarantees: Sequence[str]) -> Verdict:
    """Return a violation of the first of `guarantees` that a stale read breaks, or ok if it breaks none."""
    seen = order.source[read]
    for guarantee in GUARANTEES:
        if guarantee not in guarantees:
            continue
        for newer, by in _NEWER[guarantee](order, read):
            if newer != seen and order.precedes(seen, newer):
                return _explain(order, read, newer, by, guarantee)
    return passed()


_Found = Iterator[tuple[int, list[int]]]
"""Writes that must be visible to a read, each with the indexes of the operations that prove it."""


def _earlier(order: _Causality, number: int) -> list[int]:
    """Return the operations before a given one in its session, the latest first."""
    mine = order.session.get(order.ops[number].process, [])
    return [other for other in reversed(mine) if other < number]


def _own_writes(order: _Causality, read: int) -> _Found:
    for other in _earlier(order, read):
        if order.ops[other].f in WRITES and order.keys[other] == order.keys[read]:
            yield other, []


def _own_reads(order: _Causality, read: int) -> _Found:
    for other in _earlier(order, read):
        source = order.source.get(other)
        if source is not None and order.keys[other] == order.keys[read]:
            yield source, [other]


def _writes_before_what_was_read(order: _Causality, read: int) -> _Found:
    for other in _earlier(order, read):
        source = order.source.get(other)
        if source is not None:
            for newer, _ in _own_writes_to(order, source, read):
                yield newer, [source, other]


def _reads_before_what_was_read(order: _Causality, read: int) -> _Found:
    for other in _earlier(order, read):
        source = order.source.get(other)
        if source is not None:
            for before in _earlier(order, source):
                newer = order.source.get(before)
                if newer is not None and order.keys[before] == order.keys[read]:
                    yield newer, [before, source, other]


def _own_writes_to(order: _Causality, number: int, read: int) -> _Found:
    for other in _earlier(order, number):
        if order.ops[other].f in WRITES and order.keys[other] == order.keys[read]:
            yield other, []
            return  # an earlier one can be no newer


def _any(order: _Causality, read: int) -> _Found:
    for newer in order.last_writes(read):
        yield newer, []


_NEWER: dict[str, Callable[[_Causality, int], _Found]] = {
    "read-your-writes": _own_writes,
    "monotonic-reads": _own_reads,
    "monotonic-writes": _writes_before_what_was_read,
    "writes-follow-reads": _reads_before_what_was_read,
    "causal-order": _any,
}
_EXPLANATIONS = {
    "read-your-writes": "although it had itself done the later {newer}",
    "monotonic-reads": "although it had read what the later {newer} left",
    "monotonic-writes": "although it had seen a write that came after {newer} in that process",
    "writes-follow-reads": "although it had seen a write whose process had read what {newer} left",
    "causal-order": "although {newer} is later and among its causes",
}


def _explain(order: _Causality, read: int, newer: int, by: list[int], guarantee: str) -> Verdict:
    ops = order.ops
    says = _EXPLANATIONS[guarantee].format(newer=ops[newer])
    witness = [
        ops[newer],
        *(ops[number] for number in by),
        ops[read],
        *order.chain(order.source[read], newer),
    ]
    if guarantee == "causal-order":
        witness += order.chain(newer, read)
    what = "the initial value" if order.source[read] is None else "an overwritten value"
    return violated(guarantee, f"{ops[read]} returned {what}, {says}", witness)
