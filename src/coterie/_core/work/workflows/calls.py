"""The calls that the body of a workflow can wait for. They only describe work: the run does it."""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from copy import deepcopy
from typing import Any, Protocol, TypeAlias, TypeVar

import msgspec

from ...errors import Diverged, Outcome, Parked
from ...kernel import SelfRecording
from ...kernel.executions import Execution, Failed
from ...kernel.retry import Retry
from ...ports.codec import Codec, is_immutable
from ...ports.context import RunInfo
from ...ports.store import Check
from .records import UNDO, Cause, RunHead
from .signals import Signal

__all__ = [
    "Arguments",
    "Coro",
    "FinalError",
    "Recorded",
    "RunningStep",
    "SleepCall",
    "StepCall",
    "StepKind",
    "UndoCall",
    "WaitCall",
    "salted",
]

R = TypeVar("R")
Coro: TypeAlias = Coroutine[Any, Any, R]
"""Unlike with `Awaitable`, type checkers report one that nobody awaits."""


class FinalError(Exception):
    """A step raises this to fail with `error` at once, as if the app had declared that.

    The body gets a copy of `error` that has its type, and those of its attributes that are plain values.
    """

    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.error: Exception = error


class Arguments(msgspec.Struct, frozen=True):
    """What a step or its undo is called with."""

    positional: tuple[Any, ...]
    keywords: dict[str, Any]
    clients: tuple[object, ...] = ()
    """Those that a `partial` has bound, and that are no plain values. They cannot be copied or encoded."""

    def isolated(self) -> Arguments:
        """Return a copy. A replay skips the step, so the body must not see what a step changes."""
        if all(map(is_immutable, (*self.positional, *self.keywords.values()))):
            return self
        shared = {id(each): each for each in self.clients}
        return Arguments(*deepcopy((self.positional, self.keywords), shared), self.clients)


class StepKind(ABC):
    """How a run executes one kind of step. `kinds.py` has those of the core; an instance wraps a function."""

    records_itself: bool = False
    """Whether the step's only effect is a commit that also stores its record."""
    commits_elsewhere: bool = False
    """Whether it is one transaction in another database, where a further attempt finds its result."""
    is_a_run: bool = False
    """Whether it only waits for another run. It keeps no node busy, and whatever it raises is final."""
    is_plain: bool = False
    """Whether it needs a thread."""

    @abstractmethod
    def attempt(self, step: RunningStep, given: Arguments) -> Coro[Any]:
        """Make one attempt, and return the result."""

    async def settle(self, step: RunningStep, cause: Cause) -> bool:
        """Give the step up for this `cause`, and return whether it may have left an effect."""
        return cause.outcome is Outcome.UNKNOWN

    def parks(self, failed: Failed, *, has_effects: bool) -> bool:
        """Return whether the run needs a person if the step gives up. Otherwise the step has failed."""
        return isinstance(failed.error, Diverged | Parked)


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
    """Whether it belongs to a task, which makes the same steps in every replay."""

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

    head: RunHead
    version: int
    """That of its head, which does not change during an attempt, unless the run is cancelled."""
    checks: tuple[Check, ...]

    @property
    def is_leaving(self) -> bool:
        """Whether its node is shutting down. A step that raises an outage then continues on another."""
        ...

    async def report(self, key: str, query: str, answer: bytes) -> None:
        """Store the run's answer to a query, and note that the step with this key has given it."""
        ...

    async def write_output(self, step: RunningStep, output: str, value: bytes) -> None:
        """Append a value to one of the run's outputs."""
        ...

    async def reported(self, key: str, query: str) -> bytes | None:
        """Return the last answer that the step with this key has given to a query."""
        ...


class RunningStep(msgspec.Struct, frozen=True):
    """The step that the running code belongs to. `key` is unique to the step, or to its undo."""

    key: str
    run: RunOfStep
    call: StepCall
    attempt: int = 1
    execution: Execution | None = None
    """That of the attempt. It knows when the function has returned or failed."""

    @property
    def run_info(self) -> RunInfo:
        """The run and the attempt, as the program sees them."""
        return self.run.head.info(self.attempt)

    @property
    def step_key(self) -> str:
        """The idempotency key of the step, also in its undo."""
        return salted(self.key, self.run.head)


def salted(key: str, head: RunHead) -> str:
    """Return an id for a step and its undo. A later run with the same id gets another."""
    return hashlib.blake2b(f"{key.removesuffix(UNDO)} {head.salt!r}".encode(), digest_size=16).hexdigest()
