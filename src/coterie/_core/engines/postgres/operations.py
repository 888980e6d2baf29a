"""Turns operations into the steps of a batch, and the answer of a batch into results. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from ...errors import Conflict, Fenced
from ...ports.store import Commit, KeyRange
from ..common.commits import lease_lost
from ..common.prefixes import end_of
from .functions import KIND
from .lane import Answer

__all__ = ["Busy", "Operation", "commit_operation", "grant", "pack", "pack_put", "renew", "unpack"]

Step = tuple[int, str | None, int | None, bytes | None]
_END: Step = (KIND.END, None, None, None)
_WRITES = (KIND.PUT, KIND.DELETE)


class Busy(Exception):
    """Another commit has a lock that this operation needs. It has had no effect."""


@dataclass(frozen=True, slots=True)
class Operation:
    """Steps in the order in which they are done; nothing is written before everything was checked."""

    steps: Sequence[Step]
    relaxed: bool = False

    def written(self) -> list[str]:
        """Return the keys that it puts or deletes."""
        return [name for kind, name, _, _ in self.steps if name and kind in _WRITES]


def commit_operation(commit: Commit) -> Operation:
    """Return the steps of a valid commit."""
    leases = {put.lease for put in commit.puts if put.lease}
    steps = [
        *((KIND.FENCE, fence.name, fence.token, None) for fence in commit.fences),
        *((KIND.CHECK, check.key, check.version, None) for check in commit.checks),
        *((KIND.RANGE, read.prefix, read.count, _end(read)) for read in commit.ranges),
        *((KIND.ALIVE, None, lease, None) for lease in leases),
        *((KIND.PUT, put.key, put.lease, put.value) for put in commit.puts),
        *((KIND.DELETE, key, None, None) for key in commit.deletes),
        *((KIND.TOKEN, fence.name, fence.token, None) for fence in commit.fences),
        _END,
    ]
    return Operation(steps, commit.relaxed)


def _end(read: KeyRange) -> bytes | None:
    """Return the first text beyond a range, or None if it has no end."""
    # No key has a NUL, which the server cannot hold. So \x01 is the least character that can follow.
    end = read.last + "\x01" if read.last else end_of(read.prefix)
    return None if end is None else end.encode()


def grant(ttl_s: float) -> Operation:
    """Return the steps that grant a lease; its time is rounded up to microseconds."""
    return Operation(((KIND.GRANT, None, -int(-ttl_s * 1_000_000 // 1), None), _END))


def renew(lease: int) -> Operation:
    """Return the steps that renew a lease."""
    return Operation(((KIND.RENEW, None, lease, None), _END))


def pack(wait: bool, operations: Sequence[Operation]) -> tuple[Any, ...]:
    """Return the values for the procedure `apply`. With `wait` it waits for locks that others have."""
    steps = [step for operation in operations for step in operation.steps]
    numbers = [number for number, operation in enumerate(operations, 1) for _ in operation.steps]
    return (wait, all(operation.relaxed for operation in operations), numbers, *zip(*steps, strict=True))


def pack_put(operation: Operation) -> tuple[Any, ...] | None:
    """Return the values for the procedure `put` if that can do the operation, else None."""
    match operation.steps:
        case [(KIND.PUT, key, 0, value), _]:
            return operation.relaxed, key, None, value
        case [(KIND.CHECK, checked, version, _), (KIND.PUT, key, 0, value), _] if checked == key:
            # No key is at a negative version, which `apply` says.
            fits = version is not None and version >= 0
            return (operation.relaxed, key, version, value) if fits else None
    return None


def unpack(operations: Sequence[Operation], answer: Answer) -> list[int | Exception]:
    """Return each operation's number, or the error that it ends with."""
    results: list[int | Exception] = []
    start = 0
    for operation, code, number in zip(operations, *answer, strict=True):
        if code == 0:
            results.append(number)
        else:
            results.append(Busy() if code < 0 else _error(operation.steps[code - start - 1], number))
        start += len(operation.steps)
    return results


def _error(step: Step, found: int) -> Exception:
    kind, name, number, _ = step
    if kind == KIND.CHECK:
        return Conflict(f"{name!r} is at version {found}, not {number}")
    if kind == KIND.RANGE:
        return Conflict(f"a range that starts with {name!r} has {found} entries, not {number}")
    if kind == KIND.FENCE:
        return Fenced(f"the fence {name!r} has seen token {found}, later than {number}")
    return lease_lost(number or 0)
