"""The one hook that sees every operation: each call, commit, lock and scheduled run.

An operation is seen from outside: what kind it is, its name, who asked for it, until when, how it ended and
how long it took. Metrics and the simulator's recorder get it as an `Observer`.
Nothing is built for a kind of operation without observers. Permissions are checked by `authorize`.

    with operations.begin("acquire", "stock", spec) as operation:
        operation.result = await acquire(spec)
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import Any, Literal, Protocol, Self, TypeAlias, TypeVar, get_args

from ..errors import CoterieError, Outcome, outcome_of
from ..ports.context import CURRENT, Call
from coterie.services.resilience.events import PolicyEvent
from coterie.access.rules import Action

__all__ = ["KINDS", "Authorize", "Kind", "Observer", "Operation", "Operations"]

_log = logging.getLogger("coterie.operations")

Kind: TypeAlias = Literal[
    "call",  # a call to a service, as its caller sees it; subject: the `MethodSpec`
    "serve",  # the same call, as the node that answers it sees it; subject: the `MethodSpec`
    "execute",  # the body of an idempotent method runs, which a repeated call skips; subject: the key
    "read",  # one entry of a map is read; subject: its key
    "scan",  # entries of a map are read in order; subject: prefix and limit; progress: each `Item`
    "commit",  # one commit to the maps; subject: the `Commit`
    "get",  # a key of an eventual or causal map is read, including any wait; subject: the stored key
    "update",  # such a key is changed; subject: the stored key
    "transaction",  # a transactional function until it has committed; progress: each `Transaction` to commit
    "acquire",  # waiting for a lock, an election or a semaphore; subject: the `QueueSpec`; result: the lease
    "take",  # units of a shared rate limit; subject: limit, key, units; result: false if the Store was away
    "run",  # a scheduled function runs for one tick; subject: the `Schedule` and the `Tick`
    "lead",  # the function of a leader runs; subject: the lease
    "play",  # the body of a workflow or a task runs, until it ends or rests; result: what it has raised
    "step",  # one attempt at a step of a workflow, or at a task; subject: the function
    "undo",  # one attempt to undo a step; subject: the function
    "publish",  # events are published outside a transaction; subject: the `Publication`
    "stamp",  # an event gets the context of its publisher's causal session; result: the `Record`
    "inherit",  # a handler's causal session begins with the contexts of its events; subject: the events
    "handle",  # a handler runs, until its transaction has committed if it has one; subject: the `Delivery`
    "fire",  # a view closes windows, or makes a call that had to wait
    "message",  # an actor handles a call, a reminder or a timer, until it is saved; subject: the `Turn`
    "divert",  # events go to the outbox after all, behind others of their keys; subject: the records
    "dead_letter",  # a group gives an event up; subject: the `Delivery`
]
KINDS: frozenset[Kind] = frozenset(get_args(Kind))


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
        kind: Kind,
        name: str,
        subject: Any,
        observers: tuple[Observer, ...],
        time: Callable[[], float],
    ) -> None:
        self.kind: Kind = kind
        self.name: str = name
        """What it is about: `Shop.buy`, the name of a map or a lock."""
        self.subject: Any = subject
        """What it is about in detail; `Kind` says what that is."""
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

    kinds: frozenset[Kind] = KINDS
    attempts: bool = False
    """Whether `event` is told of each attempt of a call too, which makes calls cost a little more."""

    def began(self, operation: Operation) -> None:
        """An operation begins."""

    def progress(self, operation: Operation, detail: Any) -> None:
        """A part of it is done; `Kind` says what `detail` is."""

    def ended(self, operation: Operation) -> None:
        """It has ended: `outcome`, `error`, `result` and `duration_s` are known."""

    def event(self, event: PolicyEvent) -> None:
        """A policy did something on behalf of a call: a retry, a fallback, a breaker that opens."""


ObserverT = TypeVar("ObserverT", bound=Observer)


class Authorize(Protocol):
    """Raises `PermissionDenied` if a rule forbids an action in `call`, by default the current one."""

    def __call__(
        self,
        action: Action,
        target: str,
        key: str = "",
        arguments: Callable[[], Mapping[str, Any]] = dict,
        call: Call | None = None,
        /,
    ) -> None: ...


def _allow_all(*_: object) -> None: ...


class Operations:
    """Tells the observers of one node what happens on it. `time` is the node's monotonic clock."""

    def __init__(self, observers: Iterable[Observer] = (), time: Callable[[], float] = lambda: 0.0) -> None:
        self._observers: tuple[Observer, ...] = ()
        self._by_kind: dict[Kind, tuple[Observer, ...]] = dict.fromkeys(KINDS, ())
        self._time = time
        self.authorize: Authorize = _allow_all
        """`Permissions.authorize`, if the app has rules."""
        self.has_rules: bool = False
        """Hot paths skip `authorize` without rules."""
        self.attempts: bool = False
        """Whether anybody wants to know of each attempt of a call."""
        for observer in observers:
            self.observe(observer)

    def observe(self, observer: ObserverT) -> ObserverT:
        """Tell `observer` from now on. Calls and maps look for observers only when a node opens them."""
        self._observers += (observer,)
        for kind in observer.kinds:
            self._by_kind[kind] += (observer,)
        self.attempts = self.attempts or observer.attempts
        return observer

    def observed(self, kind: Kind) -> bool:
        """Return whether anybody observes operations of this kind."""
        return bool(self._by_kind[kind])

    def begin(self, kind: Kind, name: str, subject: Any = None) -> Operation:
        """Return the operation that now begins, to be used with `with`."""
        observers = self._by_kind[kind]
        return Operation(kind, name, subject, observers, self._time) if observers else _UNOBSERVED

    def event(self, event: PolicyEvent) -> None:
        """Tell the observers what a policy did."""
        for observer in self._observers:
            _tell(observer.event, event)


def _tell(method: Callable[..., None], *arguments: Any) -> None:
    try:
        method(*arguments)
    except Exception:  # noqa: BLE001 - an observer's bug must not fail the operation
        _log.exception("an observer failed at %s", arguments[0])
