"""The linearizability checker for registers and maps."""

from collections.abc import Hashable, Iterable, Iterator, Sequence

from msgspec.structs import replace

from ..operations import NEVER, Interval
from ..verdict import Verdict, inconclusive, passed, violated
from .common import freeze, per_key, shrink, summarize, unwritten
from .distinct_register import decide_distinct
from .register_operations import (
    READS,
    SWAPS,
    RegisterOperations,
    swap_values,
    value_units,
    was_refused,
    written,
)
from .search import REJECT, Budget, search, shortest_prefix, until

MAX_STEPS = 500_000
SHRINK_STEPS = 300_000
LONG = 50
ANY = sentinel("ANY")
"""A wildcard state for a register whose value is unknown. It matches any read."""


def check_register(
    intervals: Iterable[Interval], *, initial: object = None, max_steps: int = MAX_STEPS
) -> Verdict:
    """Decide whether each key is a linearizable register that begins as `initial`.

    `f` is `read`, `write` or `cas` with the value `[old, new]`. A `cas` may be answered with `false`: then
    it found another value than `old`, and wrote nothing. A key whose written values are distinct is decided
    in O(n log n); any other, and any with such an answer, by a search of at most `max_steps` steps in all,
    and the verdict is inconclusive if that is not enough.
    """
    frozen = freeze(initial)
    budget = Budget(max_steps)
    return per_key(intervals, lambda group: _decide(group, frozen, budget))


def check_map(intervals: Iterable[Interval], *, max_steps: int = MAX_STEPS) -> Verdict:
    """Decide whether each key of a map is linearizable: a register that begins as null (absent).

    `f` is `get`, `put`, `delete` or `cas`. Scans of several keys are not part of this model.
    """
    return check_register(intervals, max_steps=max_steps)


def _decide(group: list[Interval], initial: Hashable, budget: Budget) -> Verdict:
    refused = [op for op in group if was_refused(op)]
    if refused:
        # Other violations are found faster if rejected compare-and-sets first count as failures.
        failures = [replace(op, outcome="fail", result=None) if was_refused(op) else op for op in group]
        verdict = _decide(failures, initial, budget)
        if not verdict.ok:
            return verdict
    register = RegisterOperations.gather(group, initial)
    if not register.repeated and not refused:
        return decide_distinct(group, register)
    present = _relevant(group)
    found = _linearizable(present, initial, budget)
    if found:
        return passed()
    if found is None:
        return _gave_up(group)
    return _explain(present, register)


def _relevant(group: Sequence[Interval]) -> list[Interval]:
    """Leave out what cannot matter: failures, unknown reads, and unknown writes that nobody saw."""
    if any(map(was_refused, group)):  # Each write may be the one that made a compare-and-set fail.
        return [op for op in group if op.outcome == "ok" or (op.outcome == "unknown" and not _reads(op))]
    seen = {freeze(op.result) for op in group if op.f in READS and op.outcome == "ok"}
    seen |= {swap_values(op)[0] for op in group if op.f in SWAPS and op.outcome != "fail"}
    return [
        op
        for op in group
        if op.outcome == "ok" or (op.outcome == "unknown" and op.f not in READS and written(op) in seen)
    ]


def _linearizable(group: Sequence[Interval], initial: Hashable, budget: Budget) -> bool | None:
    # Comparable values are made once for each operation, not at each of the many steps.
    frozen = {op.start: _frozen(op) for op in group}

    def step(state: Hashable, op: Interval) -> Hashable:
        needs, value, expected = frozen[op.start]
        if needs is None:
            return REJECT if state == expected else state
        return value if not needs or state == expected or state is ANY else REJECT

    return search(group, initial, step, reads=_reads, budget=budget)


def _frozen(op: Interval) -> tuple[bool | None, Hashable, Hashable]:
    """Return an operation as (whether it requires a value, resulting value, required value).

    For a rejected compare-and-set the first item is None: it requires any other value, and changes nothing.
    """
    if was_refused(op):
        return None, None, swap_values(op)[0]
    if op.f in READS:
        value = freeze(op.result)
        return True, value, value
    if op.f in SWAPS:
        old, new = swap_values(op)
        return True, new, old
    return False, written(op), None


def _reads(op: Interval) -> bool:
    return op.f in READS or was_refused(op)


def _explain(group: list[Interval], register: RegisterOperations) -> Verdict:
    initial = register.initial
    values = set(register.writers)
    for read in register.reads:
        value = freeze(read.result)
        if value not in values:
            return unwritten(read, register.failed.get(value))
    total = Budget(SHRINK_STEPS)
    before = ""

    def still(ops: list[Interval], begin: Hashable = initial) -> bool:
        # Each attempt has a part of the steps only, so that one long attempt does not use them all.
        steps = min(total.steps, SHRINK_STEPS // 10)
        budget = Budget(steps)
        found = _linearizable(ops, begin, budget)
        total.steps -= steps - max(0, budget.steps)
        return found is False

    # A write cannot be left out by itself if other operations write the same value. But if a stretch of a
    # long history is wrong whatever the value was before it, all the rest can be left out.
    window = next((ops for ops in _windows(group) if still(ops, ANY)), None)
    if window is not None:
        initial = ANY
        before = ", whatever was there before"
    prefix = shortest_prefix(group, still, _reads) if window is None else window
    smallest = shrink(prefix, value_units, lambda ops: still(ops, initial))
    kept = {op.start for op in smallest}
    witness = [op for op in group if op.start in kept]
    sentence = f"no order of {summarize(witness)} is valid for a register{before}"
    return violated("not-linearizable", sentence, witness)


def _windows(group: list[Interval]) -> Iterator[list[Interval]]:
    """Yield overlapping windows of a long history, each with all operations that were running in it."""
    if len(group) <= LONG:
        return
    running: list[Interval] = []
    for first in range(0, len(group), LONG // 2):
        begin = group[first].start
        end = group[first + LONG].start if first + LONG < len(group) else NEVER
        running = [op for op in running if op.end > begin]
        yield _since(until([*running, *group[first : first + LONG]], end, _reads), begin)
        running += group[first : first + LONG // 2]


def _since(group: list[Interval], begin: int) -> list[Interval]:
    """Return the history from position `begin` on. Writes in flight at `begin` get an unknown outcome."""
    window = []
    for op in group:
        if op.start >= begin:
            window.append(op)
        elif op.end > begin and not _reads(op):
            window.append(replace(op, outcome="unknown", end=NEVER))
    return window


def _gave_up(group: Sequence[Interval]) -> Verdict:
    key = group[0].key
    which = "the register" if key is None else f"key {key!r}"
    return inconclusive(
        f"the search for an order of the {len(group)} operations of {which} reached its step limit; write "
        "distinct values, which needs no search, or allow more (max_steps)"
    )
