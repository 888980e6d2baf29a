"""The one hook that sees every operation: each step, commit, lock and scheduled run.

An operation is seen from outside: what kind it is, its name, who asked for it, until when, how it ended and
how long it took. Metrics and the simulator's recorder get it as an `Observer`.
Nothing is built for a kind of operation without observers. Permissions are checked by `authorize`.

    with operations.begin("acquire", "stock", spec) as operation:
        operation.result = await acquire(spec)

These are the kinds of the core. A block may add its own.

    read         One entry of a map is read. The subject is its key.
    scan         Entries are read in order. The subject is prefix and limit, and each `Item` is progress.
    commit       One commit to the maps. The subject is the `Commit`.
    transaction  A transactional function runs until it has committed. Each `Transaction` is progress.
    acquire      A wait for a lock, election or semaphore. The subject is the `QueueSpec`, the result a lease.
    run          A scheduled function runs for one tick. The subject is the `Schedule` and the `Tick`.
    lead         The function of a leader runs. The subject is the lease.
    play         The body of a workflow or task runs until it ends or waits. The result is what it raised.
    step         One attempt at a step or a task. The subject is the function.
    undo         One attempt to undo a step. The subject is the function.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Literal, Self, TypeVar

from ..errors import CoterieError, Outcome, outcome_of
from ..ports.context import CURRENT, Call
from .authorization import Authorize, Authorizer, default_authorizer

__all__ = ["Observer", "Operation", "Operations"]

_log = logging.getLogger("coterie.operations")


class Operation:
    """One operation. As a context manager it tells the observers when it begins and ends."""

    __slots__ = (
        "_observers",
        "_time",
        "began_s",
        "call",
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
        subject: Any,
        observers: tuple[Observer, ...],
        time: Callable[[], float],
    ) -> None:
        self.kind: str = kind
        self.name: str = name
        """What it is about: the name of a step, a map or a lock."""
        self.subject: Any = subject
        """What it is about in detail. That depends on its kind."""
        self.call: Call | None = CURRENT.get(None)
        """Who asked for it, on which node, and until when."""
        self.began_s: float = time()
        """By the monotonic clock of the node."""
        self.duration_s: float = 0.0
        self.outcome: Literal["ok", "not_applied", "unknown"] | None = None
        """How it ended; None while it is under way."""
        self.error: BaseException | None = None
        self.result: Any = None
        self._observers = observers
        self._time = time

    @property
    def deadline(self) -> float | None:
        """Until when it may take, as a time of the event loop's clock; None for no deadline."""
        return None if self.call is None else self.call.deadline

    def progress(self, detail: Any) -> None:
        """Tell the observers of a part of it, such as one page of a scan."""
        for observer in self._observers:
            _tell(observer.progress, self, detail)

    def __enter__(self) -> Self:
        for count, observer in enumerate(self._observers):
            try:
                observer.began(self)
            except CoterieError as error:  # An observer refuses it: those before it learn that it ended.
                self._observers = self._observers[:count]
                self._end(error)
                raise
            except Exception:  # noqa: BLE001 - an observer's bug must not fail the operation
                _log.exception("an observer failed at the begin of %s %s", self.kind, self.name)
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
            _tell(observer.ended, self)


class _Unobserved(Operation):
    """Stands for all operations without observers."""

    __slots__ = ()

    def __init__(self) -> None: ...

    def __setattr__(self, name: str, value: Any) -> None: ...

    def progress(self, detail: Any) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None: ...


_UNOBSERVED = _Unobserved()


class Observer:
    """Follows operations of the `kinds` that it names. Its methods run within the operation: be quick.

    An error of Coterie that `began` raises refuses the operation, which then does not take place. Whatever
    else an observer raises is logged, and the operation continues.
    """

    kinds: frozenset[str] | None = None
    """None stands for all kinds."""

    def began(self, operation: Operation) -> None:
        """An operation begins."""

    def progress(self, operation: Operation, detail: Any) -> None:
        """A part of it is done. What `detail` is depends on the kind."""

    def ended(self, operation: Operation) -> None:
        """It has ended: `outcome`, `error`, `result` and `duration_s` are known."""


ObserverT = TypeVar("ObserverT", bound=Observer)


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
    """Tells the observers of one node what happens on it. `time` is the node's monotonic clock."""

    def __init__(
        self,
        observers: Iterable[Observer] = (),
        time: Callable[[], float] = lambda: 0.0,
        authorizer: Authorizer | None = None,
    ) -> None:
        authorizer = authorizer or default_authorizer()
        self.authorize: Authorize = authorizer.enforce
        self.is_restricted: bool = authorizer.is_restrictive
        """Whether `authorize` can deny anything. Hot paths skip it otherwise."""
        self._by_kind = _ByKind(observers)
        self._time = time

    def observe(self, observer: ObserverT) -> ObserverT:
        """Tell `observer` from now on. Maps look for observers only when a node opens them."""
        self._by_kind = _ByKind((*self._by_kind.observers, observer))
        return observer

    def observed(self, kind: str) -> bool:
        """Return whether anybody observes operations of this kind."""
        return bool(self._by_kind[kind])

    def begin(self, kind: str, name: str, subject: Any = None) -> Operation:
        """Return the operation that now begins, to be used with `with`."""
        observers = self._by_kind[kind]
        return Operation(kind, name, subject, observers, self._time) if observers else _UNOBSERVED


def _tell(method: Callable[..., None], *arguments: Any) -> None:
    try:
        method(*arguments)
    except Exception:  # noqa: BLE001 - an observer's bug must not fail the operation
        _log.exception("an observer failed at %s", arguments[0])
