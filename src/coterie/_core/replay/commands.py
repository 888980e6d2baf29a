"""The calls that the body of a workflow can wait for. A call only describes work; the run executes it."""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from copy import deepcopy
from typing import Any, Protocol, TypeAlias, TypeVar

import msgspec

from ..codec import Codec, is_immutable
from ..effects import Execution, Failed, SelfRecording
from ..effects.retry import Retry
from ..errors import Diverged, Outcome, Parked
from ..ports.context import RunInfo
from ..ports.store import Check
from ..runs.state import UNDO, Cause, RunHead
from ..tasks.signals import Signal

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
"""A coroutine. Type checkers report a coroutine that is never awaited, but not an `Awaitable`."""


class FinalError(Exception):
    """Raised by a step to fail with `error` without retries, as if the app had declared that error.

    The body gets a copy of `error` with the same type, and with those attributes that are plain values.
    """

    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.error: Exception = error


class Arguments(msgspec.Struct, frozen=True):
    """The arguments for a step or for its undo."""

    positional: tuple[Any, ...]
    keywords: dict[str, Any]
    clients: tuple[object, ...] = ()
    """The arguments bound by a `partial` that are not plain values. They cannot be copied or encoded."""

    def isolated(self) -> Arguments:
        """Return a deep copy. A replay skips the step, so the body must not see changes that a step makes."""
        if all(map(is_immutable, (*self.positional, *self.keywords.values()))):
            return self
        shared = {id(each): each for each in self.clients}
        return Arguments(*deepcopy((self.positional, self.keywords), shared), self.clients)


class StepKind(ABC):
    """How a run executes one kind of step. An instance wraps a function. See `kinds.py` for the core's."""

    records_itself: bool = False
    """Whether the step's only effect is a commit that also stores its record."""
    commits_elsewhere: bool = False
    """Whether the step is one transaction in another database, where a later attempt finds its result."""
    is_a_run: bool = False
    """Whether the step only waits for another run.

    Such a step keeps no node busy, and its errors are final.
    """
    is_plain: bool = False
    """Whether the step is a plain `def`, which needs a thread."""

    @abstractmethod
    def attempt(self, step: RunningStep, given: Arguments) -> Coro[Any]:
        """Make one attempt, and return the result."""

    async def settle(self, step: RunningStep, cause: Cause) -> bool:
        """Give up on the step because of `cause`, and return whether it may have left an effect."""
        return cause.outcome is Outcome.UNKNOWN

    def parks(self, failed: Failed, *, has_effects: bool) -> bool:
        """Return whether giving up on the step parks the run. Otherwise the step just fails."""
        return isinstance(failed.error, Diverged | Parked)


class StepCall(msgspec.Struct, kw_only=True, eq=False):
    """A step that the body of a workflow has called."""

    position: str = ""
    """The step's key in the journal, assigned when the body awaits the step. See `Positions`."""
    name: str
    function: Callable[..., Any]
    arguments: Arguments
    digests: tuple[bytes, ...]
    """Digests of the step's name, key and arguments. A replay must match the first or the last digest."""
    result: Codec[Any]
    undo: Callable[..., object] | None = None
    undo_arguments: Arguments
    retry: Retry | None
    timeout_s: float | None
    pivot: bool = False
    repeatable: bool
    interruptible: bool
    is_of_a_task: bool = False
    """Whether this is a task's only step, which needs no start record and always reports its last error."""

    @property
    def is_transaction(self) -> bool:
        """Whether the step's own commit writes its record. Without a record, such a step had no effect."""
        return isinstance(self.function, SelfRecording)

    def may_have_acted(self, cause: Cause | None) -> bool:
        """Return whether the step may have had an effect, given its error (None if it succeeded)."""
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
    """The undo of a step that was cancelled or lost in `first`. It has the same position as the step."""

    position: str
    name: str
    step: StepCall


class WaitCall(msgspec.Struct, frozen=True, eq=False):
    """A wait for a signal in the body of a workflow."""

    position: str
    name: str
    signal: Signal[Any]
    timeout_s: float | None


Recorded: TypeAlias = StepCall | SleepCall | WaitCall | UndoCall
"""Any call that ends with a record in the journal."""


class RunOfStep(Protocol):
    """The part of a run that is available to a running step."""

    head: RunHead
    version: int
    """The version of the run's head. It does not change during an attempt, unless the run is cancelled."""
    checks: tuple[Check, ...]

    @property
    def is_leaving(self) -> bool:
        """Whether the node is shutting down. A step that raises an outage then continues on another node."""
        ...

    async def report(self, key: str, query: str, answer: bytes) -> None:
        """Store the run's answer to a query, and record that it came from the step with this key."""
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
    """The execution of the current attempt, which knows whether the function has returned or failed."""

    @property
    def run_info(self) -> RunInfo:
        """The run and the attempt, as user code sees them."""
        return self.run.head.info(self.attempt)

    @property
    def step_key(self) -> str:
        """The idempotency key of the step. The step's undo gets the same key."""
        return salted(self.key, self.run.head)


def salted(key: str, head: RunHead) -> str:
    """Return an id that a step shares with its undo. A later run with the same run id gets another id."""
    return hashlib.blake2b(f"{key.removesuffix(UNDO)} {head.salt!r}".encode(), digest_size=16).hexdigest()
