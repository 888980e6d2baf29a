"""The interface between the worker and a step that it is executing."""

import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

import msgspec

from ..codec import text_digest
from ..concurrency.deadlines import StoppableTimer
from ..effects import Execution, Failed
from ..effects.attempts import WatchedAttempt
from ..effects.stalls import Blockage, MayStall
from ..errors import Diverged, Outcome, Parked
from ..ports.context import CURRENT, Call, RunInfo
from ..replay.commands import Arguments, Coro, StepCall
from ..runs.causes import Cause
from ..runs.journal import TASK_STEP, UNDO
from ..runs.keys import RunKeys
from ..runs.parents import AwaitedChild
from ..runs.stalls import RunStalls
from ..runs.state import Parent, RunRecord
from ..runs.writer import RunWriter

_WITHOUT_EFFECT = "_coterie_without_effect"


class StepKind(ABC):
    """How a run executes one kind of step. An instance wraps a function. See `worker/step_kinds.py`."""

    _records_itself: bool = False
    """Whether the step's only effect is a commit that also stores its record."""
    _commits_elsewhere: bool = False
    """Whether the step is one transaction in another database, where a later attempt finds its result."""
    _is_a_run: bool = False
    """Whether the step only waits for another run.

    Such a step keeps no node busy, and its errors are final.
    """
    _is_plain: bool = False
    """Whether the step is a plain `def`, which needs a thread."""

    @abstractmethod
    def _attempt(self, step: RunningStep, given: Arguments) -> Coro[object]:
        """Make one attempt, and return the result. Whatever calls the application's code enters its hooks."""

    async def _settle(self, step: RunningStep, cause: Cause) -> bool:
        """Give up on the step because of `cause`, and return whether it may have left an effect."""
        return cause.outcome is Outcome.UNKNOWN

    async def _key_of_task(self, step: RunningStep) -> str:
        """Return the idempotency key that a step has used if it is a task, or else an empty string."""
        return ""

    def _remote_run(self, step_id: str) -> str:
        """Name the run of another app that the step with this `id` waits for, if there is one."""
        return ""

    def _child_link(self, step_name: str) -> str:
        """Return the value for `StepDetail.child`."""
        return ""

    def _parks(self, failed: Failed, *, has_effects: bool) -> bool:
        """Return whether giving up on the step parks the run. Otherwise the step just fails."""
        return isinstance(failed.error, (Diverged, Parked))


class RunOfStep(Protocol):
    """The part of a run that is available to a running step."""

    writer: RunWriter
    """Its `version` does not change during an attempt, unless the run is cancelled."""

    stalls: RunStalls

    @property
    def record(self) -> RunRecord:
        """The run's current record."""
        ...

    def inputs_of(self, call: StepCall) -> object:
        """Return the arguments of a step and of the run, by name."""
        ...

    async def stale_link_of(self, path: str) -> Parent | None:
        """See `StaleLinks.of`."""
        ...

    @property
    def is_leaving(self) -> bool:
        """Whether the node is shutting down. A step that raises an outage then continues on another node."""
        ...

    async def write_output(self, step: RunningStep, output: str, value: bytes) -> None:
        """Append a value to one of the run's outputs."""
        ...

    async def wait_for_child[T](self, child: AwaitedChild, waiting: Awaitable[T]) -> T:
        """Await the end of a child run. Raises `RunSuspended` if the run is unloaded meanwhile."""
        ...

    async def pause(self, position: str, seconds: float) -> None:
        """Let the step at `position` sleep. If the run is unloaded meanwhile, the step begins again."""
        ...

    def waiting_for_turn(self, step: RunningStep) -> AbstractAsyncContextManager[None]:
        """Let a step wait without using its `timeout_s`, as for the permit of a rate limit."""
        ...


class RunningStep(msgspec.Struct, frozen=True):
    """The step that the running code belongs to. `key` is unique to the step, or to its undo."""

    key: str
    run: RunOfStep
    call: StepCall
    attempt: int = 1
    execution: Execution | None = None
    """The execution of the current attempt, which knows whether the function has returned or failed."""
    timer: StoppableTimer | None = None
    watched: WatchedAttempt | None = None

    def inputs(self) -> object:
        """See `HasInputs`."""
        return self.run.inputs_of(self.call)

    @property
    def is_first_attempt(self) -> bool:
        """Whether it is certain that the step has not run before."""
        return self.execution is not None and self.execution.is_first_attempt

    @property
    def run_info(self) -> RunInfo:
        """The run and the attempt, as user code sees them."""
        return self.run.record.info(self.attempt)

    @property
    def id(self) -> str:
        """Identifies the step and its undo among those of all runs. A child run has it as its id."""
        return salted(self.key, self.run.record)

    @property
    def step_key(self) -> str:
        """The idempotency key, which a step shares with its undo.

        A task keeps its own key, which its undo adopts. A task that is an undo is given the key of its step.
        """
        if self.call.is_of_a_task:
            return self.run.record.request.given_key or self.id
        return self.call.key_of_task or self.id

    @property
    def position(self) -> str:
        """The position of the step, or of its undo."""
        return self.key.removeprefix(self.run.writer.journal.prefix)

    def blockage(self) -> Blockage:
        """Implement `MayStall`."""
        return self.run.stalls.blockage(self.position)

    @property
    def timeout_s(self) -> float:
        """The time limit of the step, which does not apply to its undo. Infinite if there is none."""
        if self.call.timeout_s is None or self.key.endswith(UNDO):
            return math.inf
        return self.call.timeout_s

    def detach(self) -> None:
        """Make the running code act as the app itself, outside any attempt."""
        runtime = self.run.writer.runs.runtime
        CURRENT.set(Call(runtime.name, runtime.bindings))


MayStall.register(RunningStep)  # A struct cannot inherit from an abstract class.


def mark_without_effect[E: BaseException](error: E) -> E:
    """Record that the child run behind `error` has not started or has undone itself. Return `error`."""
    vars(error)[_WITHOUT_EFFECT] = True
    return error


def is_without_effect(error: BaseException) -> bool:
    """Return whether `error` has passed through `mark_without_effect`."""
    return hasattr(error, _WITHOUT_EFFECT)


def key_of_task(keys: RunKeys, run: RunRecord) -> str:
    """Return the idempotency key of a run of a task that is no undo."""
    return salted(keys.journal(run.path, run.progress.generation) + TASK_STEP, run)


def salted(key: str, run: RunRecord) -> str:
    """Return an id that a step shares with its undo. A later run with the same run id gets another id."""
    salt = run.request.salt or 0  # Storing a record turns 0 into 0.0, which must not change the id.
    identity = f"{key.removesuffix(UNDO)} {salt!r}"
    return text_digest(identity)
