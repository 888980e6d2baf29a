"""Observers that note in a `Notebook` what each host was given: locks, numbers, runs, units, entries."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from coterie._core.effects import recording
from coterie._core.kernel.operations import Observer, Operation
from coterie._core.locks.lock_machine import Mode
from coterie._core.ports.store import ChangeBatch

from ..loop.loop import VirtualLoop
from ..loop.scope import ProcessScope, drop
from .evidence import Acquired, Noted, Passed, Ran, Rated, Scanned
from .notebook import Notebook

__all__ = ["Holders", "Snapshot", "UnderWay", "recorders"]

Snapshot: TypeAlias = Callable[[str], ChangeBatch]
"""Returns all entries under a prefix as the engine itself has them at this moment."""


def recorders(host: str, notebook: Notebook, holders: Holders) -> list[Observer]:
    """Return the observers of one host; `holders` are those of the whole universe."""
    return [
        _Acquisitions(host, notebook, holders),
        *(kind(host, notebook) for kind in (_Executions, _Runs, _Scans, _Transactions, _Units)),
    ]


class _Recorder(Observer):
    """Notes operations of one kind, from their beginning to their end."""

    def __init__(self, host: str, notebook: Notebook) -> None:
        self._host = host
        self._notebook = notebook
        self._under_way: dict[Operation, Any] = {}

    def began(self, operation: Operation) -> None:
        self._under_way[operation] = self.note(operation)

    def ended(self, operation: Operation) -> None:
        evidence = self._under_way.pop(operation)
        noted: Noted = getattr(evidence, "noted", evidence)
        if operation.error is not None:
            self._notebook.error(noted, operation.error)
        else:
            self.succeeded(operation, noted, evidence)

    def note(self, operation: Operation) -> Any:
        """Note the beginning, and return a `Noted`, or evidence that has one as `noted`."""
        raise NotImplementedError

    def succeeded(self, operation: Operation, noted: Noted, evidence: Any) -> None:
        """Note the end of an operation that has not failed."""
        self._notebook.ok(noted)


class Holders:
    """Who holds which lock, as far as the Store still knows of it."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._holding: dict[str, list[Acquired]] = {}

    def add(self, given: Acquired, prefix: str) -> None:
        """Compare with the others whose entries under `prefix` are still there: they hold the lock too."""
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

    def __init__(self, host: str, notebook: Notebook, holders: Holders) -> None:
        super().__init__(host, notebook)
        self._holders = holders

    def note(self, operation: Operation) -> Noted:
        return self._notebook.begin(self._host, "acquire", operation.name)

    def succeeded(self, operation: Operation, noted: Noted, evidence: Any) -> None:
        spec, lease = operation.subject, operation.result
        self._notebook.ok(noted, lease.token)
        fence = lease.fences[0].name if lease.fences else None
        given = Acquired(noted, lease.token, spec.mode is Mode.SHARED, spec.places, fence)
        self._holders.add(given, f"{lease.key.rpartition('/')[0]}/")
        self._notebook.add(given, self._notebook.acquired)
        if not self._notebook.full:
            self._notebook.fences.update(zip(lease.checks, lease.fences, strict=False))


class _Executions(_Recorder):
    kinds: frozenset[str] = frozenset({"execute"})

    def note(self, operation: Operation) -> Noted:
        ran = self._notebook.begin(self._host, "run", operation.name, operation.subject)
        who = None if operation.call is None else operation.call.principal
        self._notebook.under(operation.name, operation.subject, who).runs.append(ran)
        return ran


class _Runs(_Recorder):
    kinds: frozenset[str] = frozenset({"run"})

    def note(self, operation: Operation) -> Noted:
        job, tick = operation.subject
        noted = self._notebook.begin(self._host, "run", operation.name, tick.due)
        again = job.policy.crashed == "again"
        self._notebook.add(Ran(noted, tick.due, tick.attempt, tick.token, again), self._notebook.ran)
        return noted


class _Scans(_Recorder):
    kinds: frozenset[str] = frozenset({"scan"})

    def note(self, operation: Operation) -> Scanned:
        book, (prefix, limit) = self._notebook, operation.subject
        noted = book.begin(self._host, "scan", f"{operation.name}/{prefix}", limit)
        scanned = Scanned(noted, f"{book.prefix}{operation.name}/{prefix}")
        if (execution := recording()) is None or not execution.is_replaying:  # Else it is an earlier one.
            book.add(scanned, book.scanned)
        return scanned

    def progress(self, operation: Operation, detail: Any) -> None:
        key = f"{self._notebook.prefix}{operation.name}/{detail.key}"
        self._notebook.found(self._under_way[operation], key, detail.version)

    def succeeded(self, operation: Operation, noted: Noted, evidence: Scanned) -> None:
        limit = operation.subject[1]
        self._notebook.ok(noted, len(evidence.found))
        if limit is None or len(evidence.found) < limit:
            self._notebook.scanned_all(evidence)


class _Transactions(Observer):
    """Notes what transactions have read, whether or not their commits check it."""

    kinds: frozenset[str] = frozenset({"transaction"})

    def __init__(self, _host: str, notebook: Notebook) -> None:
        self._notebook = notebook

    def progress(self, operation: Operation, detail: Any) -> None:
        self._notebook.has_read(dict(detail.reads), set(detail.writes))


class _Units(Observer):
    """Notes the units that rate limits let through after they have asked the Store."""

    kinds: frozenset[str] = frozenset({"take"})

    def __init__(self, host: str, notebook: Notebook) -> None:
        self._host = host
        self._notebook = notebook
        self._under_way: dict[Operation, tuple[Rated, Noted]] = {}

    def began(self, operation: Operation) -> None:
        limit, key, units = operation.subject
        rated = self._notebook.asked(limit.name, key, limit.rate, self._host, units)
        name = f"{limit.name}/{key}" if key else limit.name
        noted = self._notebook.begin(self._host, "acquire", name, units)
        self._under_way[operation] = rated, noted

    def ended(self, operation: Operation) -> None:
        rated, noted = self._under_way.pop(operation)
        if operation.error is None and operation.result:
            self._notebook.ok(noted)
            self._notebook.let_through(rated, Passed(noted, operation.subject[2]))


class UnderWay(Observer):
    """Knows which ticks, handlers and messages of actors are running."""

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
