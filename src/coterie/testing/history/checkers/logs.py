"""Logs: each record has one offset, in the order of the appends, and readers skip none."""

from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import accumulate
from math import inf

from ..operations import Interval, show
from ..verdict import Verdict, inconclusive, passed, violated
from .common import find_inversion, freeze, per_key, refuse

_EXPECTED = "f to be append (the result is the offset), read (a list of [offset, value]) or seek"
_APPEND = frozenset({"append", "send", "publish"})
_READ = frozenset({"read", "poll"})
_SEEK = frozenset({"seek", "assign", "subscribe"})


def check_log(intervals: Iterable[Interval], *, at_least_once: bool = False, fresh: bool = False) -> Verdict:
    """Decide whether each key is a log (a partition) of distinct records.

    `append` returns the offset of its record, or null. `read` returns `[offset, value]` pairs; its
    argument is the offset that it begins at, or null to continue from where its process last read, until
    a `seek`. Violated if two records have one offset, one record has two (unless `at_least_once`: a
    producer that tries again), a record comes from nowhere, an append that began after another ended
    has a lower offset, or a read goes back, or passes over the offset of a record that is in the log:
    that record is lost to its reader. How far readers get is decided only if reads are `fresh`: then a
    read that says where it begins and finds nothing is the end of the log, and a record that was
    acknowledged there before it began is a `stale-read`. O(n log n).
    """
    return per_key(intervals, lambda group: _Log(at_least_once, fresh).decide(group))


@dataclass(slots=True)
class _Log:
    at_least_once: bool
    fresh: bool
    appends: dict[Hashable, Interval] = field(default_factory=dict)
    failed: dict[Hashable, Interval] = field(default_factory=dict)
    at: dict[int, tuple[Hashable, Interval]] = field(default_factory=dict)
    """For each offset: the record there, and an append or read that shows it."""
    offset: dict[Hashable, tuple[int, Interval]] = field(default_factory=dict)
    """For each record: its first known offset, and an append or read that shows it."""
    gaps: list[tuple[int, int, Interval]] = field(default_factory=list)
    """The ranges of offsets that reads skipped, as (first offset, last offset, read)."""

    def decide(self, group: list[Interval]) -> Verdict:
        verdict = self._gather(group)
        if verdict is not None:
            return verdict
        reads = []
        for op in group:
            if op.f in _APPEND and op.outcome == "ok" and op.result is not None:
                verdict = self._place(op, _offset(op), op.argument)
            elif op.f in _READ and op.outcome == "ok":
                reads.append((op, _pairs(op)))
                verdict = self._place_all(*reads[-1])
            else:
                continue
            if verdict is not None:
                return verdict
        checks = (
            self._appended_in_order,
            lambda: self._ended_too_early([op for op, pairs in reads if not pairs and self.fresh]),
            lambda: self._read_in_order(group, {op.start: pairs for op, pairs in reads}),
            self._find_lost_record,
        )
        for check in checks:
            verdict = check()
            if verdict is not None:
                return verdict
        return passed()

    def _gather(self, group: list[Interval]) -> Verdict | None:
        for op in group:
            if op.f in _APPEND:
                value = freeze(op.argument)
                if op.outcome == "fail":
                    self.failed[value] = op
                elif value in self.appends:
                    return inconclusive(f"{show(op.argument)} is appended twice; append distinct records")
                else:
                    self.appends[value] = op
            elif op.f not in _READ | _SEEK:
                raise refuse(op, _EXPECTED)
        return None

    def _place_all(self, op: Interval, pairs: list[tuple[int, object]]) -> Verdict | None:
        for offset, value in pairs:
            frozen = freeze(value)
            append = self.appends.get(frozen)
            if append is None:
                return _from_nowhere(op, value, self.failed.get(frozen))
            if op.precedes(append):
                sentence = f"process {op.process} read {show(value)} before anybody began to append it"
                return violated("future-read", sentence, [op, append])
            verdict = self._place(op, offset, value)
            if verdict is not None:
                return verdict
        return None

    def _place(self, op: Interval, offset: int, value: object) -> Verdict | None:
        frozen = freeze(value)
        there, shown = self.at.setdefault(offset, (frozen, op))
        if there != frozen:
            sentence = (
                f"offset {offset} holds two records: "
                f"{_describe_evidence(shown, offset)} and {_describe_evidence(op, offset)}"
            )
            return violated("inconsistent-offset", sentence, [shown, op])
        first, shown = self.offset.setdefault(frozen, (offset, op))
        if first != offset and not self.at_least_once:
            sentence = f"{show(value)} is in the log twice, at the offsets {first} and {offset}"
            return violated("duplicated-record", sentence, [self.appends[frozen], shown, op])
        return None

    def _appended_in_order(self) -> Verdict | None:
        placed = [(self.appends[value], offset) for value, (offset, _) in self.offset.items()]
        found = find_inversion(placed)
        if found is None:
            return None
        before, after = found
        first, second = (self.offset[freeze(op.argument)] for op in found)
        sentence = (
            f"{show(before.argument)} was appended before {show(after.argument)},"
            f" but its offset {first[0]} is behind {second[0]}"
        )
        return violated("reordered-records", sentence, [before, after, first[1], second[1]])

    def _ended_too_early(self, empty: list[Interval]) -> Verdict | None:
        """Find a read that returned nothing although a record was there before it began."""
        if not empty:
            return None
        # A record without a known offset is behind all those that were acknowledged before it.
        least = {op.start: after + 1 for op, after, _ in self._unplaced()}
        least |= {self.appends[value].start: offset for value, (offset, _) in self.offset.items()}
        acknowledged = sorted(
            (op for op in self.appends.values() if op.outcome == "ok"), key=lambda op: op.end
        )
        furthest: Interval | None = None
        index = 0
        for read in sorted(empty, key=lambda op: op.start):
            while index < len(acknowledged) and acknowledged[index].end < read.start:
                if furthest is None or least[acknowledged[index].start] > least[furthest.start]:
                    furthest = acknowledged[index]
                index += 1
            if furthest is not None and read.argument is not None and read.argument <= least[furthest.start]:
                sentence = (
                    f"process {read.process} found nothing from offset {read.argument} on, though"
                    f" {show(furthest.argument)} had been appended at {least[furthest.start]} or later"
                    " before it began"
                )
                return violated("stale-read", sentence, [furthest, read])
        return None

    def _unplaced(self) -> list[tuple[Interval, int, float]]:
        """Return each acknowledged record without an offset, and the two offsets that it lies between."""
        placed = [(self.appends[value], offset) for value, (offset, _) in self.offset.items()]
        ended = sorted((op.end, offset) for op, offset in placed)
        begun = sorted(((op.start, offset) for op, offset in placed), reverse=True)
        highest = list(accumulate((offset for _, offset in ended), max, initial=-1))
        lowest = list(accumulate((offset for _, offset in begun), min, initial=inf))
        ends = [end for end, _ in ended]
        starts = [-start for start, _ in begun]
        return [
            (op, highest[bisect_left(ends, op.start)], lowest[bisect_left(starts, -op.end)])
            for value, op in self.appends.items()
            if op.outcome == "ok" and value not in self.offset
        ]

    def _find_lost_record(self) -> Verdict | None:
        """Find a lost record: it was acknowledged, but each offset it could have is taken or was skipped."""
        waiting = sorted(self._unplaced(), key=lambda record: record[1])
        taken = _Taken([(offset, offset) for offset in self.at] + [gap[:2] for gap in self.gaps])
        able: list[tuple[float, int, int, Interval]] = []
        offset = -1
        index = 0
        while able or index < len(waiting):
            if not able:
                offset = max(offset, waiting[index][1])
            offset = taken.next_free(offset + 1)
            while index < len(waiting) and waiting[index][1] < offset:
                op, after, before = waiting[index]
                heappush(able, (before, op.start, after, op))
                index += 1
            before, _, after, op = heappop(able)  # Of those that can be here, it has the fewest places left.
            if offset >= before:
                sentence = (
                    f"appending {show(op.argument)} was acknowledged, but readers passed over each offset"
                    " that it can have"
                )
                around = [shown for at, shown in self.offset.values() if at in {after, before}]
                over = [read for first, last, read in self.gaps if first < before and last > after]
                return violated("lost-record", sentence, [op, *around, *over])
        return None

    def _read_in_order(
        self, group: list[Interval], pairs_of: dict[int, list[tuple[int, object]]]
    ) -> Verdict | None:
        present = sorted(self.at)
        cursor: dict[int | str, tuple[int, Interval]] = {}
        for op in group:
            if op.f in _SEEK or (op.f in _READ and op.outcome == "unknown"):
                cursor.pop(op.process, None)
            pairs = pairs_of.get(op.start)
            if not pairs:
                continue
            before = cursor.get(op.process) if op.argument is None else None
            if op.argument is not None:
                reached = op.argument - 1
                expected = op
            elif before is not None:
                reached, expected = before
            else:
                reached = pairs[0][0] - 1
                expected = op
            for offset, _ in pairs:
                if offset <= reached:
                    if self.at_least_once and expected is not op:
                        reached = offset
                        continue
                    sentence = f"process {op.process} read offset {offset} after it had read up to {reached}"
                    return violated("read-went-back", sentence, [expected, op])
                skipped = present[bisect_right(present, reached) : bisect_left(present, offset)]
                if skipped:
                    return self._skipped(op, expected, skipped[0], offset)
                if offset > reached + 1:
                    self.gaps.append((reached + 1, offset - 1, op))
                reached = offset
            cursor[op.process] = reached, op
        return None

    def _skipped(self, op: Interval, before: Interval, skipped: int, offset: int) -> Verdict:
        value, shown = self.at[skipped]
        append = self.appends[value]
        sentence = (
            f"process {op.process} read offset {offset} but passed over {skipped},"
            f" where {show(append.argument)} is: {_describe_evidence(shown, skipped)}"
        )
        return violated("lost-record", sentence, [append, shown, before, op])


class _Taken:
    """The ranges of log offsets that are occupied, or that readers have skipped."""

    def __init__(self, ranges: list[tuple[int, int]]) -> None:
        self._ranges: list[tuple[int, int]] = []
        for first, last in sorted(ranges):
            if self._ranges and first <= self._ranges[-1][1] + 1:
                self._ranges[-1] = self._ranges[-1][0], max(last, self._ranges[-1][1])
            else:
                self._ranges.append((first, last))

    def next_free(self, offset: int) -> int:
        """Return the first free offset from `offset` on."""
        index = bisect_right(self._ranges, (offset, inf)) - 1
        return max(offset, self._ranges[index][1] + 1) if index >= 0 else offset


def _offset(op: Interval) -> int:
    offset = op.result[0] if isinstance(op.result, (list, tuple)) and op.result else op.result
    if type(offset) is not int:
        raise refuse(op, _EXPECTED)
    return offset


def _pairs(op: Interval) -> list[tuple[int, object]]:
    if not isinstance(op.result, (list, tuple)) or not (op.argument is None or type(op.argument) is int):
        raise refuse(op, _EXPECTED)
    for pair in op.result:
        if not isinstance(pair, (list, tuple)) or len(pair) != 2 or type(pair[0]) is not int:
            raise refuse(op, _EXPECTED)
    return [(offset, value) for offset, value in op.result]


def _describe_evidence(op: Interval, offset: int) -> str:
    if op.f in _APPEND:
        return f"process {op.process} appended {show(op.argument)} there"
    value = next(value for at, value in op.result if at == offset)
    return f"process {op.process} read {show(value)} there"


def _from_nowhere(op: Interval, value: object, failed: Interval | None) -> Verdict:
    if failed is not None:
        sentence = f"process {op.process} read {show(value)}, although appending it failed"
        return violated("aborted-read", sentence, [failed, op])
    return violated(
        "unappended-record", f"process {op.process} read {show(value)}, which was never appended", [op]
    )
