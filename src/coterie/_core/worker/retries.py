"""Which failed attempts are retried, how often, and where the run waits out the backoff.

The `Supervisor` in `effects` counts the attempts and computes the backoff. For the `retry` that a person asks
for after a run has failed, see `tasks/recovery.py`.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Literal, Protocol

from ..cluster.claims import Lost
from ..effects import Again, Execution, RetryPolicy, is_outage
from ..effects.error_registry import drop_tracebacks
from ..errors import CoterieError, Diverged, RemoteError
from ..replay.commands import StepCall
from ..runs import transitions
from ..runs.causes import FailedAttempt
from ..runs.client import Runs
from ..runs.delays import Delay
from ..runs.exceptions import MustPark, RunSuspended
from ..runs.key_limits import read_key_limits
from ..runs.queues import TICKS
from ..runs.state import Routing, RunRecord
from ..tasks.running_step import StepKind
from ..telemetry.logs import unexpected
from .owned_run import OwnedRun
from .reporting import format_error

_log = logging.getLogger("coterie.workflows")

_STEP_POLICY = RetryPolicy()
_UNDO_POLICY = RetryPolicy(attempts=100, longest_s=60.0)
"""An undo is retried for most of an hour, and then the run is parked."""
_MANY_OUTAGES = 5
"""After this many outages, the retries of a step are logged as warnings."""
_MAX_IN_MEMORY_S = 20.0
"""A run leaves its node for a longer backoff."""
_LONG_PAUSE_S = 10.0
"""During an outage, only a longer backoff is stored so that `retry` can end it. That costs two commits."""

type _Pause = Callable[[str, float], Awaitable[None]]


def retry_policy(call: StepCall, *, undoes: bool) -> RetryPolicy:
    """Return the number of attempts and the backoff for a step, or for its undo."""
    if undoes:
        return _UNDO_POLICY
    if call.retry is None:
        return _STEP_POLICY
    return call.retry._applied_to(_STEP_POLICY)


def is_final(owned: OwnedRun, kind: StepKind, error: BaseException) -> bool:
    """Return whether a retry would fail in the same way."""
    if isinstance(error, (Lost, RunSuspended, MustPark)) or owned.is_declared(error):
        return True
    if kind._is_a_run:  # A child run has had its own retries.
        return True
    if isinstance(error, (RemoteError, Diverged)):
        return False
    return isinstance(error, CoterieError) and not is_outage(error)


def failed_attempt(owned: OwnedRun, verdict: Again) -> FailedAttempt | None:
    """Describe the attempt that `verdict` is about. An outage uses no attempt, and is shown as a wait."""
    error = verdict.error
    if error is None or verdict.tries.outages:
        return None
    number = verdict.tries.failures
    if not owned.definition.has_body:
        number += owned.writer.run.progress.generation
    traceback = owned.runs.errors.to_failure_with_traceback(error).traceback
    return FailedAttempt(number, owned.runs.clock.time(), format_error(error), traceback)


class _Retried(Protocol):
    """What a backoff needs to know of an `OpenStep`."""

    owned: OwnedRun
    position: str
    name: str
    failed_attempts: tuple[FailedAttempt, ...]


async def back_off(step: _Retried, execution: Execution, verdict: Again, pause: _Pause) -> None:
    """Wait before the next attempt of a step or an undo.

    A task waits in the engine, so this raises `RunSuspended` for it. So may `pause`, with which the step of a
    workflow waits out a long backoff.
    """
    owned, history = step.owned, step.failed_attempts
    error = verdict.error
    if error is not None:
        level = logging.WARNING
        if 0 < verdict.tries.outages < _MANY_OUTAGES:
            level = logging.INFO
        text = "%s of %s failed and will be retried: %s"
        _log.log(level, text, step.name, owned.writer.path, format_error(error), exc_info=unexpected(error))
        drop_tracebacks(error)
    if owned.definition.has_body:
        await _back_off_in_workflow(step, execution, verdict, pause)
    elif error is not None:  # Without an error, the task's timer has fired, whatever this node's clock says.
        await _store_backoff(owned, execution, verdict, format_error(error), history)
        raise RunSuspended
    await owned.writer.check_owned()  # Otherwise the retry could run after another node has undone the step.


async def _back_off_in_workflow(step: _Retried, execution: Execution, verdict: Again, pause: _Pause) -> None:
    owned, position = step.owned, step.position
    runtime = owned.runs.runtime
    delay, seconds = _delay_of(step.name, verdict), verdict.pause_s
    if verdict.error is None:  # An earlier owner has begun this backoff.
        earlier = owned.backoffs.earlier(position)
        if earlier is not None and not earlier.delay.is_backoff:
            return
        if earlier is not None:
            delay = earlier.delay
            seconds = verdict.tries.due - runtime.ports.clock.time()
    sleep: Callable[[], Awaitable[None]] = partial(runtime.ports.clock.sleep, seconds)
    if seconds > _MAX_IN_MEMORY_S:
        await runtime.supervisor.postpone(execution, verdict)
        sleep = partial(pause, position, seconds)
    await owned.backoffs.wait(position, delay, step.failed_attempts, sleep)


def _delay_of(name: str, verdict: Again) -> Delay | None:
    if verdict.tries.outages and verdict.pause_s <= _LONG_PAUSE_S:
        return None
    reason = f"the step {name!r} has failed and will be retried"
    if verdict.error is not None:
        reason += f": {format_error(verdict.error)}"
    return Delay(reason, verdict.tries.failures + 1)


async def _store_backoff(
    owned: OwnedRun, execution: Execution, verdict: Again, error: str, history: tuple[FailedAttempt, ...]
) -> None:
    await owned.runs.runtime.supervisor.postpone(execution, verdict)
    until = await owned.runs.clock.after(verdict.pause_s)
    next_attempt = owned.writer.run.progress.generation + verdict.tries.failures + 1
    keeps = await owned.writer.retry_outages(partial(_kept_in_backoff, owned.runs, owned.writer.run.routing))

    def wait(run: RunRecord) -> RunRecord:
        for attempt in history:
            run = transitions.with_failed_attempt(run, attempt)
        return transitions.back_off(run, until=until, next_attempt=next_attempt, error=error, keeps=keeps)

    await owned.writer.apply(wait)


async def _kept_in_backoff(runs: Runs, routing: Routing) -> Literal["nothing", "key", "slot"]:
    """Return what a task keeps until its retry. If its key has one slot, no later run may overtake it."""
    if not routing.queue:
        return "nothing"
    queue = runs.queue_in_force(routing.queue)
    if queue is TICKS:
        return "slot"
    own = await read_key_limits(runs, queue.name, routing.key)
    if (own.concurrency or queue.per_key) != 1:
        return "nothing"
    return "key"
