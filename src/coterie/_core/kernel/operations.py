"""The hook through which observers see every operation: each step, commit, lock and scheduled run.

An `Operation` describes its kind, name, caller, deadline, outcome and duration. Metrics and the simulator's
recorder receive operations by implementing `Observer`. No object is allocated for a kind of operation that
has no observers. Permissions are checked separately, by `Operations.authorize`.

    with operations.begin("acquire", "stock", spec) as operation:
        operation.result = await acquire(spec)

The core has the following kinds of operation. A block may add its own.

    read         One entry of a map is read. The subject is its key.
    scan         Entries are read in order. The subject is prefix and limit, and each `Item` is progress.
    commit       One commit to the maps. The subject is the `Commit`.
    transaction  A transactional function runs until it has committed. Each `Transaction` is progress.
    acquire      A wait for a lock, election or semaphore. The subject is the `QueueSpec`, the result a lease.
    run          A scheduled function runs for one tick. The subject is the `Schedule` and the `Tick`.
    lead         The function of a leader runs. The subject is the lease.
    execute      The body of a workflow or task runs until it finishes or waits. The result is what it raised.
    step         One attempt at a step or a task. The subject is the function.
    undo         One attempt to undo a step. The subject is the function.
"""

import logging
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Literal, Self

from ..errors import CoterieError, Outcome, outcome_of
from ..ports.context import CURRENT, Call
from .authorization import Authorize, Authorizer, default_authorizer

_log = logging.getLogger("coterie.operations")


class Operation:
    """An observed operation. As a context manager, it notifies the observers when it begins and ends."""

    __slots__ = (
        "_call",
        "_observers",
        "_time",
        "began_s",
        "duration_s",
        "error",
        "kind",
        "name",
        "outcome",
        "result",
        "subject",
    )

    def __init__(
        self,
        kind: str,
        name: str,
        subject: object,
        observers: tuple[Observer, ...],
        time: Callable[[], float],
    ) -> None:
        self.kind: str = kind
        """The kind of work, such as `execute`."""
        self.name: str = name
        """The name of the step, map or lock that the operation concerns."""
        self.subject: Any = subject
        """Details of the operation. The type depends on `kind`."""
        self._call: Call | None = CURRENT.get(None)
        """The call that started the operation, which provides the principal, the node and the deadline."""
        self.began_s: float = time()
        """The start time, on the node's monotonic clock."""
        self.duration_s: float = 0.0
        """How many seconds it took, once it has ended."""
        self.outcome: Literal["ok", "not_applied", "unknown"] | None = None
        """How the operation ended. None while it is in progress."""
        self.error: BaseException | None = None
        """What it raised, if anything."""
        self.result: Any = None
        """Its result, which depends on the kind."""
        self._observers = observers
        self._time = time

    @property
    def deadline(self) -> float | None:
        """The operation's deadline on the event loop's clock, or None if it has no deadline."""
        return None if self._call is None else self._call.deadline

    def progress(self, detail: object) -> None:
        """Notify the observers of a partial result, such as one page of a scan."""
        for observer in self._observers:
            _notify(observer.progress, self, detail)

    def __enter__(self) -> Self:
        for count, observer in enumerate(self._observers):
            try:
                observer.began(self)
            # An observer rejected the operation. Only the observers before it are notified of the end.
            except CoterieError as error:
                self._observers = self._observers[:count]
                self._end(error)
                raise
            except Exception:  # noqa: BLE001 - an observer's bug must not fail the operation
                _log.exception("an observer failed at the start of %s %s", self.kind, self.name)
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        self._end(exc)

    def _end(self, error: BaseException | None) -> None:
        self.duration_s = self._time() - self.began_s
        self.error = error
        if error is None or isinstance(error, GeneratorExit):  # A reader may leave a stream early.
            self.outcome = "ok"
        else:
            self.outcome = "not_applied" if outcome_of(error) is Outcome.NOT_APPLIED else "unknown"
        for observer in reversed(self._observers):
            _notify(observer.ended, self)


class _Unobserved(Operation):
    """A shared no-op stand-in for every operation that has no observers."""

    __slots__ = ()

    def __init__(self) -> None: ...

    def __setattr__(self, name: str, value: object) -> None: ...

    def progress(self, detail: object) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None: ...


_UNOBSERVED = _Unobserved()


class Observer:
    """Observes operations of the given `kinds`. Its methods run inside the operation, so they must be fast.

    If `began` raises a `CoterieError`, the operation is rejected and does not run. Any other exception from
    an observer is logged, and the operation continues.
    """

    kinds: frozenset[str] | None = None
    """The kinds of operation to observe. None means all kinds."""

    def began(self, operation: Operation) -> None:
        """Called when an operation begins."""

    def progress(self, operation: Operation, detail: Any) -> None:
        """Called when part of an operation is done. The type of `detail` depends on the kind."""

    def ended(self, operation: Operation) -> None:
        """Called when an operation has ended. Its `outcome`, `error`, `result` and `duration_s` are set."""


class _ByKind(dict[str, tuple[Observer, ...]]):
    """The observers of each kind of operation."""

    def __init__(self, observers: Iterable[Observer]) -> None:
        super().__init__()
        self.observers = tuple(observers)

    def __missing__(self, kind: str) -> tuple[Observer, ...]:
        found = self[kind] = tuple(
            each for each in self.observers if each.kinds is None or kind in each.kinds
        )
        return found


class Operations:
    """Reports a node's operations to its observers. `time` is the node's monotonic clock."""

    def __init__(
        self,
        observers: Iterable[Observer] = (),
        time: Callable[[], float] = lambda: 0.0,
        authorizer: Authorizer | None = None,
    ) -> None:
        authorizer = authorizer or default_authorizer()
        self.authorize: Authorize = authorizer._enforce
        self.is_restricted: bool = authorizer.is_restrictive
        """Whether `authorize` can deny anything. If not, hot paths skip it."""
        self._by_kind = _ByKind(observers)
        self._time = time

    def observe[ObserverT: Observer](self, observer: ObserverT) -> ObserverT:
        """Register `observer` and return it. Maps check for observers only when a node opens them."""
        self._by_kind = _ByKind((*self._by_kind.observers, observer))
        return observer

    def observed(self, kind: str) -> bool:
        """Return whether operations of this kind have any observer."""
        return bool(self._by_kind[kind])

    def begin(self, kind: str, name: str, subject: object = None) -> Operation:
        """Return a new operation, to be used as a context manager."""
        observers = self._by_kind[kind]
        return Operation(kind, name, subject, observers, self._time) if observers else _UNOBSERVED


def _notify(method: Callable[..., None], *arguments: object) -> None:
    try:
        method(*arguments)
    except Exception:  # noqa: BLE001 - an observer's bug must not fail the operation
        _log.exception("an observer failed while it was notified of %s", arguments[0])
