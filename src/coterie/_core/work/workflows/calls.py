"""The calls that the body of a workflow can wait for. They only describe work: the run does it."""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from copy import deepcopy
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

import msgspec

from ...errors import Outcome
from ...kernel import SelfRecording
from ...kernel.retry import Retry
from ...ports.codec import Codec
from ...ports.context import RunInfo
from .records import UNDO, Cause, Head
from .signals import Signal

__all__ = [
    "IMMUTABLE",
    "Arguments",
    "Coro",
    "Recorded",
    "RecordedElsewhere",
    "RunningStep",
    "SleepCall",
    "StepCall",
    "UndoCall",
    "WaitCall",
    "salted",
]

R = TypeVar("R")
Coro: TypeAlias = Coroutine[Any, Any, R]
"""Unlike with `Awaitable`, type checkers report one that nobody awaits."""

IMMUTABLE = frozenset({int, str, bool, float, bytes, type(None)})


class Arguments(msgspec.Struct, frozen=True):
    """What a step or its undo is called with."""

    positional: tuple[Any, ...]
    keywords: dict[str, Any]
    clients: tuple[object, ...] = ()
    """Those that a `partial` has bound, and that are no plain values. They cannot be copied or encoded."""

    def isolated(self) -> Arguments:
        """Return a copy. A replay skips the step, so the body must not see what a step changes."""
        if IMMUTABLE.issuperset(map(type, (*self.positional, *self.keywords.values()))):
            return self
        shared = {id(each): each for each in self.clients}
        return Arguments(*deepcopy((self.positional, self.keywords), shared), self.clients)


class RecordedElsewhere(ABC):
    """A function that commits in another database, and keeps its own record there."""

    is_plain: bool
    """Whether it needs a thread."""

    @abstractmethod
    async def attempt(self, step: RunningStep, given: Arguments) -> Any:
        """Run it as `step`, or return the result of an earlier attempt that has committed."""

    @abstractmethod
    async def settle(self, step: RunningStep, cause: Cause) -> bool:
        """Return whether an attempt has committed. If not, none ever will: they raise `cause`."""


class StepCall(msgspec.Struct, kw_only=True, eq=False):
    """A step that the body of a workflow has called."""

    position: str = ""
    """Its key in the journal. It gets that when the body awaits it: see `Positions`."""
    name: str
    function: Callable[..., Any]
    arguments: Arguments
    digests: tuple[bytes, ...]
    """Of its name, its key and its arguments. A replay must match the first or the last."""
    result: Codec[Any]
    undo: Callable[..., object] | None = None
    undo_arguments: Arguments
    retry: Retry | None
    timeout_s: float | None
    pivot: bool = False
    repeatable: bool
    interruptible: bool
    is_of_a_task: bool = False
    """Whether the body is that of a task, which calls the same steps in every replay."""

    @property
    def is_transaction(self) -> bool:
        """Whether the step's own commit writes its record. Without a record, such a step had no effect."""
        return isinstance(self.function, SelfRecording)

    def may_have_acted(self, cause: Cause | None) -> bool:
        """Return whether the step may have had an effect, if it has ended with this error, or without one."""
        return (
            cause is None
            or cause.after_effect
            or (cause.outcome is Outcome.UNKNOWN and not self.is_transaction)
        )


class SleepCall(msgspec.Struct, frozen=True, eq=False):
    """A timer of the body's event loop, such as that of a sleep or of `asyncio.timeout`."""

    position: str
    seconds: float
    name: str = "sleep"


class UndoCall(msgspec.Struct, frozen=True, eq=False):
    """The undo of a step that was cancelled, or has lost in `first`. It has the position of that step."""

    position: str
    name: str
    step: StepCall


class WaitCall(msgspec.Struct, frozen=True, eq=False):
    """A signal that the body of a workflow waits for."""

    position: str
    name: str
    signal: Signal[Any]
    timeout_s: float | None


Recorded: TypeAlias = StepCall | SleepCall | WaitCall | UndoCall
"""The calls that end with a record."""


class RunOfStep(Protocol):
    """What a step can ask of its run."""

    @property
    def head(self) -> Head:
        """Its state."""
        ...

    @property
    def is_leaving(self) -> bool:
        """Whether its node is shutting down. A step that raises an outage then continues on another."""
        ...

    async def report(self, key: str, query: str, answer: bytes) -> None:
        """Store the run's answer to a query, and note that the step with this key has given it."""
        ...

    async def reported(self, key: str, query: str) -> bytes | None:
        """Return the last answer that the step with this key has given to a query."""
        ...


class RunningStep(NamedTuple):
    """The step that the running code belongs to. `key` is that of its record."""

    key: str
    run: RunOfStep
    attempt: int = 1

    @property
    def run_info(self) -> RunInfo:
        """The run and the attempt, as the program sees them."""
        return self.run.head.info(self.attempt)

    @property
    def step_key(self) -> str:
        """The idempotency key of the step, also in its undo."""
        return salted(self.key, self.run.head)


def salted(key: str, head: Head) -> str:
    """Return an id for a step and its undo. A later run with the same id gets another."""
    return hashlib.blake2b(f"{key.removesuffix(UNDO)} {head.salt!r}".encode(), digest_size=16).hexdigest()
