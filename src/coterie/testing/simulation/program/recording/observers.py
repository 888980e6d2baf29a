"""Observers that record lock acquisitions, idempotent calls, ticks, scans and rate limits in the history."""

from collections.abc import Callable
from typing import Any

from coterie._core.effects import recording
from coterie._core.kernel.operations import Observer, Operation
from coterie._core.locks.lock_machine import Mode
from coterie._core.ports.store import ChangeBatch

from ...loop.loop import VirtualLoop
from ...loop.scope import ProcessScope, drop
from .entries import LockAcquisition, ObservedScan, RateGrant, RateHistory, RecordedOperation, TickRun
from .history import SimulationHistory

type Snapshot = Callable[[str], ChangeBatch]
"""Returns all entries under a prefix as the engine itself has them at this moment."""


def recorders(host: str, history: SimulationHistory, holders: LockHolders) -> list[Observer]:
    """Return the recording observers for one host. `holders` is shared by all hosts."""
    return [
        _Acquisitions(host, history, holders),
        *(kind(host, history) for kind in (_Executions, _Ticks, _Scans, _Transactions, _RateLimits)),
    ]


class _Recorder(Observer):
    """Records operations of one kind, from their beginning to their end."""

    def __init__(self, host: str, history: SimulationHistory) -> None:
        self._host = host
        self._history = history
        self._in_flight: dict[Operation, Any] = {}

    def began(self, operation: Operation) -> None:
        self._in_flight[operation] = self.record_start(operation)

    def ended(self, operation: Operation) -> None:
        evidence = self._in_flight.pop(operation)
        noted: RecordedOperation = getattr(evidence, "noted", evidence)
        if operation.error is not None:
            self._history.error(noted, operation.error)
        else:
            self.succeeded(operation, noted, evidence)

    def record_start(self, operation: Operation) -> object:
        """Record the start of an operation. Return a `RecordedOperation`, or an entry that contains one."""
        raise NotImplementedError

    def succeeded(self, operation: Operation, noted: RecordedOperation, evidence: Any) -> None:
        """Record the end of an operation that has not failed."""
        self._history.ok(noted)


class LockHolders:
    """Tracks the current holders of each lock, to detect violations of mutual exclusion."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._holding: dict[str, list[LockAcquisition]] = {}

    def add(self, given: LockAcquisition, prefix: str) -> None:
        """Record an acquisition, and mark conflicting holders whose entries under `prefix` still exist."""
        path = given.noted.key or ""
        alive = {change.version for change in self._snapshot(prefix).changes}
        others = [each for each in self._holding.get(path, ()) if each.token in alive]
        self._holding[path] = [*others, given]
        if given.token not in alive:
            return  # It is lost already, and its holder is about to notice.
        if given.places > 1:
            too_many = others if len(others) >= given.places else []
        else:
            too_many = [each for each in others if not (each.shared and given.shared)]
        given.beside = tuple(each.noted for each in too_many)


class _Acquisitions(_Recorder):
    kinds: frozenset[str] = frozenset({"acquire"})

    def __init__(self, host: str, history: SimulationHistory, holders: LockHolders) -> None:
        super().__init__(host, history)
        self._holders = holders

    def record_start(self, operation: Operation) -> RecordedOperation:
        return self._history.begin(self._host, "acquire", operation.name)

    def succeeded(self, operation: Operation, noted: RecordedOperation, evidence: object) -> None:
        spec = operation.subject
        lease = operation.result
        self._history.ok(noted, lease.token)
        fence = lease.fences[0].name if lease.fences else None
        given = LockAcquisition(noted, lease.token, spec.mode is Mode.SHARED, spec.permits, fence)
        self._holders.add(given, f"{lease._key.rpartition('/')[0]}/")
        self._history.add(given, self._history.acquired)
        if not self._history.full:
            self._history.fences.update(zip(lease._checks, lease.fences, strict=False))


class _Executions(_Recorder):
    kinds: frozenset[str] = frozenset({"execute"})

    def record_start(self, operation: Operation) -> RecordedOperation:
        ran = self._history.begin(self._host, "run", operation.name, operation.subject)
        who = None if operation._call is None else operation._call.principal
        self._history.under(operation.name, operation.subject, who).runs.append(ran)
        return ran


class _Ticks(_Recorder):
    kinds: frozenset[str] = frozenset({"run"})

    def record_start(self, operation: Operation) -> RecordedOperation:
        job, tick = operation.subject
        noted = self._history.begin(self._host, "run", operation.name, tick.due)
        again = job.policy.crashed == "again"
        self._history.add(TickRun(noted, tick.due, tick.attempt, tick.token, again), self._history.ran)
        return noted


class _Scans(_Recorder):
    kinds: frozenset[str] = frozenset({"scan"})

    def record_start(self, operation: Operation) -> ObservedScan:
        history = self._history
        prefix, limit = operation.subject
        noted = history.begin(self._host, "scan", f"{operation.name}/{prefix}", limit)
        scanned = ObservedScan(noted, f"{history.prefix}{operation.name}/{prefix}")
        execution = recording()
        if execution is None or not execution.is_replaying:  # A replay returns an earlier scan's entries.
            history.add(scanned, history.scanned)
        return scanned

    def progress(self, operation: Operation, detail: Any) -> None:
        key = f"{self._history.prefix}{operation.name}/{detail.key}"
        self._history.found(self._in_flight[operation], key, detail.version)

    def succeeded(self, operation: Operation, noted: RecordedOperation, evidence: ObservedScan) -> None:
        limit = operation.subject[1]
        self._history.ok(noted, len(evidence.found))
        if limit is None or len(evidence.found) < limit:
            self._history.scanned_all(evidence)


class _Transactions(Observer):
    """Records what transactions have read, whether or not their commits check it."""

    kinds: frozenset[str] = frozenset({"transaction"})

    def __init__(self, _host: str, history: SimulationHistory) -> None:
        self._history = history

    def progress(self, operation: Operation, detail: Any) -> None:
        self._history.has_read(dict(detail.reads), set(detail.writes))


class _RateLimits(Observer):
    """Records the requests to rate limits, and the units that were granted after consulting the Store."""

    kinds: frozenset[str] = frozenset({"take"})

    def __init__(self, host: str, history: SimulationHistory) -> None:
        self._host = host
        self._history = history
        self._in_flight: dict[Operation, tuple[RateHistory, RecordedOperation]] = {}

    def began(self, operation: Operation) -> None:
        limit, key, units = operation.subject
        rated = self._history.asked(limit.name, key, limit.rate, self._host, units)
        name = f"{limit.name}/{key}" if key else limit.name
        noted = self._history.begin(self._host, "acquire", name, units)
        self._in_flight[operation] = rated, noted

    def ended(self, operation: Operation) -> None:
        rated, noted = self._in_flight.pop(operation)
        if operation.error is None and operation.result:
            self._history.ok(noted)
            self._history.let_through(rated, RateGrant(noted, operation.subject[2]))


class RunningHandlers(Observer):
    """Tracks the schedule ticks, event handlers and actor messages that are running on any host."""

    kinds: frozenset[str] = frozenset({"run", "handle", "message"})

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop
        self._scopes: dict[Operation, ProcessScope] = {}

    def is_any(self) -> bool:
        return any(scope.gate is not drop for scope in self._scopes.values())

    def began(self, operation: Operation) -> None:
        self._scopes[operation] = self._loop.scope

    def ended(self, operation: Operation) -> None:
        del self._scopes[operation]
