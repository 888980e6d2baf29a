"""Helpers for the checkers: hashable JSON values, grouping by key, and shrinking of counterexamples."""

from collections.abc import Callable, Hashable, Iterable, Sequence

from coterie.errors import InvalidArgument

from ..operations import Interval, show
from ..verdict import Verdict, passed, violated

PLAIN = frozenset({str, int, float, type(None)})
_ATTEMPTS = 500


def freeze(value: object) -> Hashable:
    """Return a hashable value that stands for a JSON value: equal for equal values, else different.

    JSON's `true` and `1` differ although Python's are equal.
    """
    if type(value) in PLAIN:
        return value
    if isinstance(value, (list, tuple)):
        return ("list", *map(freeze, value))
    if isinstance(value, (dict, frozendict)):
        return ("dict", frozenset((key, freeze(item)) for key, item in value.items()))
    try:
        hash(value)
    except TypeError:
        raise InvalidArgument(f"the value {value!r} is not JSON") from None
    return (type(value).__name__, value)  # so that True is not 1


def by_key(intervals: Iterable[Interval]) -> dict[Hashable, list[Interval]]:
    """Split the operations by their keys."""
    split: dict[Hashable, list[Interval]] = {}
    for interval in intervals:
        key = interval.key
        frozen = key if type(key) in PLAIN else freeze(key)
        group = split.get(frozen)
        if group is None:
            split[frozen] = [interval]
        else:
            group.append(interval)
    return split


def per_key(intervals: Iterable[Interval], decide: Callable[[list[Interval]], Verdict]) -> Verdict:
    """Check each key separately. Return the first violation, else the first inconclusive verdict, else ok."""
    unsure: Verdict | None = None
    for group in by_key(intervals).values():
        verdict = decide(group)
        if verdict.status == "violated":
            return verdict
        if verdict.status == "inconclusive" and unsure is None:
            unsure = verdict
    return passed() if unsure is None else unsure


def unwritten(read: Interval, failed: Interval | None, proof: Sequence[Interval] = ()) -> Verdict:
    """Return the violation of a read that saw what nobody wrote, or only a write that `failed`.

    `proof` shows that the read happened, if its outcome is unknown.
    """
    if failed is not None:
        sentence = f"{read} saw a value whose {failed} did not happen"
        return violated("aborted-read", sentence, [failed, read, *proof])
    return violated("unwritten-value", f"{read} saw a value that was never written", [read, *proof])


def refuse(interval: Interval, expected: str) -> InvalidArgument:
    """Return the error for an operation that the model does not know or cannot read."""
    where = "" if interval.key is None else f" of key {show(interval.key)}"
    operation = f"{interval.f!r}{where} with value {show(interval.argument)}"
    if interval.outcome == "ok":
        operation += f" and result {show(interval.result)}"
    return InvalidArgument(
        f"record {interval.start + 1}: {operation} does not fit the model", hint=f"expected {expected}"
    )


def summarize(witness: Sequence[Interval]) -> str:
    """Format up to four operations for a message. For more, give only their count."""
    if len(witness) <= 4:
        return ", ".join(map(str, witness))
    return f"these {len(witness)} operations"


def shrink(
    witness: Sequence[Interval],
    units: Callable[[Sequence[Interval]], Iterable[frozenset[int]]],
    still: Callable[[list[Interval]], bool],
) -> list[Interval]:
    """Minimise a counterexample, by removing groups of operations as long as `still` finds a violation.

    `units` returns the groups, as sets of `start` positions. Removing a group must never make a valid history
    invalid, so that the remainder still proves the violation. At most `_ATTEMPTS` removals are tried.
    """
    remaining = list(witness)
    attempts = _ATTEMPTS
    progress = True
    while progress and attempts > 0:
        progress = False
        for unit in sorted(units(remaining), key=lambda unit: (-len(unit), sorted(unit))):
            if attempts <= 0:
                break
            smaller = [interval for interval in remaining if interval.start not in unit]
            if len(smaller) == len(remaining):
                continue
            attempts -= 1
            if smaller and still(smaller):
                remaining = smaller
                progress = True
    return remaining


def find_inversion(numbered: Iterable[tuple[Interval, int]]) -> tuple[Interval, Interval] | None:
    """Return two operations of which the first ended before the second began, but has a higher number.

    For numbers that must rise in real time: fencing tokens and offsets. O(n log n).
    """
    by_start = sorted(numbered, key=lambda item: item[0].start)
    by_end = sorted(by_start, key=lambda item: item[0].end)
    highest: tuple[Interval, int] | None = None
    index = 0
    for op, number in by_start:
        while by_end[index][0].end < op.start:
            if highest is None or by_end[index][1] > highest[1]:
                highest = by_end[index]
            index += 1
        if highest is not None and highest[1] > number:
            return highest[0], op
    return None
