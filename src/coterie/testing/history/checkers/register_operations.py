"""Reads, writes and compare-and-sets of one register."""

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field

from ..operations import Interval
from .common import PLAIN, freeze, refuse

READS = frozenset({"read", "get", "r"})
WRITES = frozenset({"write", "put", "w", "set"})
SWAPS = frozenset({"cas", "compare-and-set"})
DELETES = frozenset({"delete", "del"})
_EXPECTED = (
    'f to be read, write, delete (writes null) or cas with the value ["old", "new"], '
    "whose result is null, true, or false if it found another value"
)


@dataclass(slots=True)
class RegisterOperations:
    """The operations of one register that may have had an effect, sorted by what they do."""

    initial: Hashable
    writers: dict[Hashable, Interval | None] = field(default_factory=dict)
    """The operation that wrote each value; None for the initial value."""
    swaps: dict[Hashable, tuple[Hashable, Interval]] = field(default_factory=dict)
    """For each value that a compare-and-set wrote: the value that it replaced, and the operation."""
    reads: list[Interval] = field(default_factory=list)
    failed: dict[Hashable, Interval] = field(default_factory=dict)
    """For each value, a write of it that certainly failed."""
    repeated: bool = False
    """Whether a value is written twice, so that a read does not tell which write it saw."""

    @classmethod
    def gather(cls, group: Iterable[Interval], initial: Hashable) -> RegisterOperations:
        """Classify one key's operations. Raises `InvalidArgument` for any that a register does not have."""
        register = cls(initial, {initial: None})
        reads = register.reads
        writers = register.writers
        for interval in group:
            if interval.f in READS:
                if interval.outcome == "ok":
                    reads.append(interval)
                continue
            value = interval.argument
            if interval.f not in WRITES or type(value) not in PLAIN:
                value = written(interval)
            if interval.outcome == "fail" or was_refused(interval):
                register.failed[value] = interval
            elif value in writers:
                register.repeated = True
            else:
                writers[value] = interval
                if interval.f in SWAPS:
                    register.swaps[value] = swap_values(interval)[0], interval
        return register


def written(interval: Interval) -> Hashable:
    """Return the value that a write, delete or compare-and-set leaves behind."""
    if interval.f in WRITES:
        return freeze(interval.argument)
    if interval.f in DELETES:
        return None
    return swap_values(interval)[1]


def swap_values(interval: Interval) -> tuple[Hashable, Hashable]:
    """Return the expected and the new value of a compare-and-set."""
    pair = interval.argument
    if interval.f not in SWAPS or not isinstance(pair, (list, tuple)) or len(pair) != 2:
        raise refuse(interval, _EXPECTED)
    if not (interval.result is None or isinstance(interval.result, bool) or interval.result == pair):
        raise refuse(interval, _EXPECTED)
    return freeze(pair[0]), freeze(pair[1])


def was_refused(interval: Interval) -> bool:
    """Return whether this is a compare-and-set that returned false, because it found another value."""
    return interval.result is False and interval.f in SWAPS


def value_units(group: Sequence[Interval]) -> list[frozenset[int]]:
    """Return the groups that shrinking may remove, because a linearizable history stays so without them.

    These are single reads, and all operations on one value and on the values that compare-and-sets made of
    it. (A write alone cannot be left out: its reads would be wrong.)
    """
    refused = frozenset(op.start for op in group if was_refused(op))  # They may need any write.
    units: list[frozenset[int]] = [
        frozenset({op.start}) for op in group if op.f in READS or op.start in refused
    ]
    made: dict[Hashable, set[Hashable]] = {}
    for interval in group:
        if interval.f in SWAPS:
            old, new = swap_values(interval)
            made.setdefault(old, set()).add(new)
    for value in {written(interval) for interval in group if interval.f not in READS}:
        closure = {value}
        todo = [value]
        while todo:
            fresh = made.get(todo.pop(), set()) - closure
            closure |= fresh
            todo.extend(fresh)
        units.append(refused.union(op.start for op in group if _removed(op, closure)))
    return units


def _removed(interval: Interval, values: set[Hashable]) -> bool:
    if interval.f in READS:
        return freeze(interval.result) in values
    return written(interval) in values
