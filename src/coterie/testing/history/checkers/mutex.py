"""Locks: at most one holder at a time, fencing tokens that only rise, and no write by a stale holder."""

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Literal

from msgspec.structs import replace

from coterie.errors import InvalidArgument

from ..operations import NEVER, Interval, show
from ..verdict import Verdict, inconclusive, passed, violated
from .common import find_inversion, per_key, refuse, shrink, summarize
from .search import REJECT, Budget, search, shortest_prefix
from .zones import conflict

MAX_STEPS = 300_000
Mode = Literal["lock", "lease", "fenced"]
_KINDS = frozenset({"acquire", "release", "lost", "write"})
_EXPECTED = "f to be acquire (the result is null or a token), release, lost, or write with a token"


def check_mutex(intervals: Iterable[Interval], *, mode: Mode = "lock", max_steps: int = MAX_STEPS) -> Verdict:
    """Decide whether each key is a correct lock, with mutual exclusion and rising fencing tokens.

    `acquire` may return a fencing token, an integer; `release` gives the lock back; `lost` records
    that a holder noticed that its lease is over; `write`, with a token as its value, is a write that
    the guarded resource accepted. `mode` says what is promised:

    - `lock`: from `acquire` until `release` nobody else holds it. With tokens or unknown outcomes this takes
      a search of at most `max_steps` steps, and the verdict is inconclusive if that is not enough;
    - `lease`: the same, but a holder that fell silent, whose release failed, or that recorded `lost`,
      may have lost its lease before, so it is taken to hold until the last `write` that it began;
    - `fenced`: two may believe that they hold it, so only tokens and guarded writes are checked.

    In each mode, tokens must rise from one acquisition to the next, and no write may be accepted
    after one with a later token was.
    """
    if mode not in {"lock", "lease", "fenced"}:
        raise InvalidArgument(f"unknown mode {mode!r}", hint="expected lock, lease or fenced")
    intervals = list(intervals)
    if mode == "fenced" and intervals and not any(_token(op) is not None for op in intervals):
        return inconclusive("no token was recorded, and the mode fenced checks nothing else")
    budget = Budget(max_steps)
    return per_key(intervals, lambda group: _decide(group, mode, budget))


def _token(op: Interval) -> Any:
    if op.f == "acquire":
        return op.result
    return op.argument if op.f == "write" else None


@dataclass(slots=True)
class _Hold:
    acquire: Interval
    release: Interval | None
    last_start: int
    """When the last operation began that shows that the lock was still held."""
    weak: bool = False
    """Whether an operation of unknown outcome may have freed the lock before the recorded release."""

    @property
    def first_end(self) -> int:
        # NEVER if the acquisition is unknown and no release shows that it happened: it excludes no other.
        ends = self.acquire.end, NEVER if self.release is None else self.release.end
        return min(ends)

    @property
    def operations(self) -> list[Interval]:
        if self.release is None:
            return [self.acquire]
        return [self.acquire, self.release]


def _decide(group: list[Interval], mode: Mode, budget: Budget) -> Verdict:
    for op in group:
        token = _token(op)
        if op.f not in _KINDS or not (token is None or type(token) is int):
            raise refuse(op, _EXPECTED)
    holds = _holds(group, mode)
    if isinstance(holds, Verdict):
        return holds
    verdict = passed() if mode == "fenced" else _exclusive(holds)
    if verdict.ok:
        verdict = _tokens_rise([op for op in group if op.f == "acquire" and op.result is not None])
    if verdict.ok:
        verdict = _writes_fenced([op for op in group if op.f == "write" and op.outcome == "ok"])
    if verdict.ok and mode == "lock":
        verdict = _in_order([op for op in group if op.f != "write" and op.outcome != "fail"], budget)
    return verdict


class _Holds:
    """Builds, from operations in order, the periods during which each process held the lock."""

    def __init__(self, mode: Mode) -> None:
        self.mode = mode
        self.all: list[_Hold] = []
        self.current: dict[int | str, _Hold] = {}
        self.stray: set[int | str] = set()
        """Processes with an acquire or release of unknown outcome, which may still take effect later."""

    def acquire(self, op: Interval) -> None:
        if op.outcome == "unknown" and op.process in self.current:
            # It happened only if the current hold has ended. Then a later release may belong to the new hold.
            self.stray.add(op.process)
            self.current[op.process].weak |= self.current[op.process].release is not None
            return
        # A release of unknown outcome can still take effect, and end the next hold of its process at once.
        weak = op.process in self.stray
        forever = self.mode != "lease" and not weak
        self.current[op.process] = _Hold(op, None, NEVER if forever else op.start, weak)
        self.all.append(self.current[op.process])
        if op.outcome == "unknown":
            self.stray.add(op.process)

    def write(self, op: Interval) -> None:
        if self.mode == "lease" and op.process in self.current:
            self.current[op.process].last_start = op.start

    def release(self, op: Interval) -> Verdict | None:
        if self.mode == "lease" and (op.f == "lost" or op.outcome == "fail"):
            self.current.pop(op.process, None)
            return None
        if op.outcome == "fail":
            return None
        hold = self.current.get(op.process)
        if hold is None:
            if op.outcome == "ok" and self.mode == "lock" and op.process not in self.stray:
                sentence = f"process {op.process} released a lock that it did not hold"
                return violated("unheld-release", sentence, [op])
            self.stray.add(op.process)
            return None
        again = hold.release is not None
        # Of several attempts, only one that certainly happened shows that the lock was held until then.
        if op.outcome == "ok" or not again:
            hold.release = op
            if not hold.weak:
                hold.last_start = op.start
        if again:
            self.stray.add(op.process)
        if op.outcome == "ok":
            del self.current[op.process]
        return None


def _holds(group: list[Interval], mode: Mode) -> list[_Hold] | Verdict:
    holds = _Holds(mode)
    for op in group:
        if op.f == "write":
            holds.write(op)
        elif op.f == "acquire" and op.outcome != "fail":
            holds.acquire(op)
        elif op.f != "acquire":
            verdict = holds.release(op)
            if verdict is not None:
                return verdict
    return holds.all


def _exclusive(holds: list[_Hold]) -> Verdict:
    zones: list[tuple[int, int, Hashable]] = [
        (hold.first_end, hold.last_start, number) for number, hold in enumerate(holds)
    ]
    found = conflict(zones)
    if found is None:
        return passed()
    first, second = (hold for number, hold in enumerate(holds) if number in found[:2])
    processes = f"processes {first.acquire.process} and {second.acquire.process}"
    if first.acquire.process == second.acquire.process:
        processes = f"process {first.acquire.process} twice"
    sentence = f"the lock was held by {processes} at one time"
    return violated("two-holders", sentence, [*first.operations, *second.operations])


def _in_order(group: list[Interval], budget: Budget) -> Verdict:
    """Search for a linearization of all acquisitions and releases."""
    if all(op.outcome == "ok" and op.result is None for op in group):
        return passed()  # Then there is one, since no two zones conflict.
    found = _has_order(group, budget)
    if found:
        return passed()
    if found is None:
        return inconclusive(
            f"the search for an order of {len(group)} acquisitions and releases reached its step limit; "
            "allow more (max_steps)"
        )

    def still(ops: list[Interval]) -> bool:
        return _has_order(ops, Budget(20_000)) is False

    witness = shrink(shortest_prefix(group, still, lambda _: False), _units, still)
    sentence = f"no order of {summarize(witness)} is possible for a lock that has one holder at a time"
    return violated("two-holders", sentence, witness)


def _has_order(group: list[Interval], budget: Budget) -> bool | None:
    tokens = sorted(op.result for op in group if op.f == "acquire" and op.result is not None)
    released = {op.process: op.start for op in group if op.f != "acquire" and op.outcome == "ok"}

    def step(state: Any, op: Interval) -> Hashable:
        holder, given = state
        if op.f != "acquire":
            return (None, given) if holder == op.process else REJECT
        if holder is not None or (op.result is not None and op.result != tokens[given]):
            return REJECT
        if op.result is not None:
            given += 1
        return op.process, given

    present = [
        # The search treats unknown operations with equal arguments as interchangeable.
        replace(op, argument=op.process)
        for op in group
        # An acquisition of unknown outcome matters only if it explains a later release.
        if op.f != "acquire" or op.outcome == "ok" or op.start < released.get(op.process, -1)
    ]
    return search(present, (None, 0), step, reads=lambda _: False, budget=budget)


def _units(group: Sequence[Interval]) -> list[frozenset[int]]:
    """Return the groups that shrinking may remove: a whole process, or an acquire-release pair."""
    of: dict[int | str, list[Interval]] = {}
    for op in group:
        of.setdefault(op.process, []).append(op)
    units = [frozenset(op.start for op in ops) for ops in of.values()]
    for ops in of.values():
        if all(op.outcome == "ok" for op in ops):
            units += [
                frozenset({one.start, other.start})
                for one, other in pairwise(ops)
                if one.f == "acquire" and other.f != "acquire"
            ]
    return units


def _tokens_rise(acquired: list[Interval]) -> Verdict:
    tokens: dict[int, Interval] = {}
    for op in acquired:
        other = tokens.setdefault(op.result, op)
        if other is not op:
            sentence = f"processes {other.process} and {op.process} both acquired with the token {op.result}"
            return violated("repeated-token", sentence, [other, op])
    found = find_inversion([(op, op.result) for op in acquired])
    if found is None:
        return passed()
    before, after = found
    sentence = f"{before} ended before {after} began, whose token must be higher"
    return violated("token-went-back", sentence, [before, after])


def _writes_fenced(writes: list[Interval]) -> Verdict:
    found = find_inversion([(op, op.argument) for op in writes if op.argument is not None])
    if found is None:
        return passed()
    before, after = found
    sentence = (
        f"a write with the token {show(after.argument)} was accepted after one with the later token"
        f" {show(before.argument)}: its holder was no longer the holder"
    )
    return violated("stale-write", sentence, [before, after])
