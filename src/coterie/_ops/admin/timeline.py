"""The timeline of a run: when each step started, how long it took, and its outcome."""

import asyncio
import heapq
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from coterie._core.effects import StepRecord, read_record
from coterie._core.replay.compatibility import Replayed, replay
from coterie._core.runs.causes import FailedAttempt
from coterie._core.runs.client import Runs
from coterie._core.runs.delays import Delay, DelayedStep, read_delays
from coterie._core.runs.history import read_history
from coterie._core.runs.journal import CANCEL, CHILD, TASK_STEP, UNDO, OnRetry, read_detail, step_numbers
from coterie._core.runs.remote_waits import OtherApps, describe_wait
from coterie._core.runs.state import RunRecord, Status
from coterie._core.tasks.block import definitions_of
from coterie._core.tasks.child_links import linked_child
from coterie._core.telemetry.logs import redact

_MAX_READS = 200
"""The most steps for which a delay, a child, or a run of another app, is read."""
_CONCURRENCY = 50
_MAX_TRACEBACKS = 20
"""How many of the latest failed steps show their traceback."""


class TimelineStep(msgspec.Struct, kw_only=True):
    """One row of a run's timeline. Times are in seconds since 1970."""

    number: str
    """Steps are numbered in the order in which they finished. An undo has the number of its step."""
    step: str
    state: str
    """`done`, `undone`, `failed`, `cancelled`, `waited`, `in progress`, `waits`, `next`, or `skipped` for a
    step that a retry has taken back."""
    began: float | None = None
    took_s: float | None = None
    attempts: int = 1
    """Includes the attempt that the step is waiting for."""
    attempts_made: int = 0
    """The attempts that have begun."""
    failed_attempts: tuple[FailedAttempt, ...] = ()
    """The first and the latest four attempts that were retried. The last has a traceback, until success."""
    error: str | None = None
    traceback: str | None = None
    position: str = ""
    """Identifies the step in `RunValues.steps`."""
    child: str | None = None
    """The run that the step has started."""
    child_status: Status | None = None
    """None if that run has expired, or if the run has more than 200 children and this is an early one."""
    remote_run: str | None = None
    """The run of another app that the step waits or has waited for."""
    remote_url: str | None = None
    """The page of that run in its app's console."""
    has_undo: bool = False
    """Whether the step would be undone if the run were."""
    note: str | None = None
    """What has become of a step that was skipped."""

    @property
    def is_open(self) -> bool:
        """Whether the step has no outcome yet."""
        return self.state in {"in progress", "waits", "next"}


class Inspection(NamedTuple):
    """A run with its history, as in `RunHistory`, and what a replay says about it."""

    run: RunRecord
    records: Mapping[str, StepRecord]
    replayed: Replayed
    steps: list[TimelineStep]
    delayed: list[DelayedStep]

    @property
    def delay(self) -> Delay | None:
        """The delay of one of the steps, if there is any."""
        return self.delayed[0].delay if self.delayed else None


async def inspect_run(runs: Runs, path: str) -> Inspection:
    """Read a run, and replay its body to find the next steps. This executes no step."""
    app = runs.runtime.app
    run, records = await read_history(runs, path)
    replayed = replay(definitions_of(app), app._errors, run, records)
    steps = steps_of(run, records, replayed, runs.clock.time(), await _remote_runs(runs, run, records))
    return Inspection(run, records, replayed, steps, await read_delays(runs, run, limit=_MAX_READS))


def attempts_made(run: RunRecord) -> int:
    """Return how many attempts of a task have begun. A run that is parked has lost the count."""
    progress = run.progress
    if not progress.began or run.status is Status.PARKED:
        return 0
    has_just_failed = any(each.number == progress.attempts - 1 for each in progress.failed_attempts)
    is_ahead = run.status is Status.RETRYING or (run.status is Status.QUEUED and has_just_failed)
    return run.attempts_shown - is_ahead


async def _remote_runs(runs: Runs, run: RunRecord, records: Mapping[str, StepRecord]) -> dict[str, str]:
    """Return the runs of other apps that the open steps of a run are waiting for, by position."""
    if run.has_ended:
        return {}
    begun = [position for position, record in records.items() if read_detail(record.detail).is_start]
    found = {position: await describe_wait(runs, run, position) for position in begun[:_MAX_READS]}
    return {position: text for position, text in found.items() if text is not None}


async def read_attempts(runs: Runs, inspected: Inspection) -> None:
    """Add the links, the failed attempts and the tracebacks to the steps of a run."""
    run = inspected.run
    _add_backoffs(inspected)
    for step in inspected.steps:
        if step.position == TASK_STEP:
            step.failed_attempts = run.progress.failed_attempts
            step.attempts = run.attempts_shown
            step.attempts_made = attempts_made(run)
        if (record := inspected.records.get(step.position)) is not None:
            step.child = linked_child(runs.keys, run, step.position, record)
        if step.remote_run is not None:
            step.remote_url = runs.runtime.app.state(OtherApps).link_to(step.remote_run)
    for step in [step for step in inspected.steps if step.state == "failed"][-_MAX_TRACEBACKS:]:
        cause = read_detail(inspected.records[step.position].detail).cause
        step.traceback = redact(cause.traceback) if cause and cause.traceback else None
    linked = [step for step in inspected.steps if step.child or _may_have_open_child(inspected, step)]
    linked = linked[-_MAX_READS:]
    for first in range(0, len(linked), _CONCURRENCY):
        await asyncio.gather(*(_read_child(runs, run, step) for step in linked[first : first + _CONCURRENCY]))


def _add_backoffs(inspected: Inspection) -> None:
    """Add the failed attempts of the steps in backoff. Those at another position belong to the open undo."""
    open_steps = {step.position: step for step in inspected.steps if step.is_open}
    undo = next((step for step in open_steps.values() if step.step.startswith("undo ")), None)
    for position, _, failed_attempts in inspected.delayed:
        step = open_steps.get(position, undo)
        if step is not None and failed_attempts:
            step.failed_attempts = failed_attempts
            step.attempts_made = failed_attempts[-1].number
            step.attempts = step.attempts_made + 1
        if step is not None and step.state == "next":
            step.state = "waits"


def find_stopped_step(inspected: Inspection) -> TimelineStep | None:
    """Return the step at which a run has failed, is parked or is retrying. None if the body is at fault."""
    run = inspected.run
    if run.status not in {Status.FAILED, Status.PARKED, Status.RETRYING}:
        return None
    for step in inspected.steps:
        if step.position == TASK_STEP or (step.is_open and step.child_status is Status.PARKED):
            return step
        if step.is_open and run.outcome.error.startswith(f"the step {step.step!r} "):
            return step
    failed = [step for step in inspected.steps if step.state == "failed"]
    return next(
        (
            step
            for step in failed[::-1]
            if has_failed_run(run, step.position, inspected.records[step.position])
        ),
        None,
    )


def has_failed_run(run: RunRecord, position: str, record: StepRecord) -> bool:
    """Return whether the error in a step's record is why its run has failed or is parked."""
    cause = read_detail(record.detail).cause
    if cause is None:
        return False
    if run.status is Status.FAILED and run.outcome.cause is not None:
        return cause.is_same_error(run.outcome.cause)
    return position in run.outcome.failed_calls


def _may_have_open_child(inspected: Inspection, step: TimelineStep) -> bool:
    record = inspected.records.get(step.position)
    return record is not None and read_detail(record.detail).is_start and not inspected.run.has_ended


async def _read_child(runs: Runs, parent: RunRecord, step: TimelineStep) -> None:
    if step.child is None:
        prefix = runs.keys.journal(parent.path, parent.progress.generation)
        entry = await runs.store.get(prefix + step.position + CHILD)
        step.child = None if entry is None else read_record(entry.value).name or None
    stored = await runs.get(step.child) if step.child else None
    if stored is None:
        return
    child = stored.run
    step.child_status = child.status
    if child.request.parent is not None:  # The step itself makes only one attempt, which waits for the child.
        step.attempts = child.attempts_shown
        step.attempts_made = attempts_made(child)
        step.failed_attempts = child.progress.failed_attempts
    if step.state == "next" and not child.has_ended:
        step.state = "waits"
        step.began = child.request.created
        step.took_s = max(0.0, runs.clock.time() - step.began)


def steps_of(
    run: RunRecord,
    records: Mapping[str, StepRecord],
    replayed: Replayed,
    now: float,
    remote_runs: Mapping[str, str] = {},
) -> list[TimelineStep]:
    """Return a run's steps and undos in the order in which they finished, followed by the pending ones.

    `remote_runs` describes the runs of other apps that pending steps wait for, by position.
    """
    details = {at: read_detail(record.detail) for at, record in records.items()}
    ended = [at for at in records if not details[at].until]
    waiting = {} if run.has_ended else dict(replayed.open)
    # The replay failed, so only the journal shows what the run is waiting for.
    if replayed.problem and not run.has_ended:
        waiting |= {at: records[at].name for at, each in details.items() if each.until and not each.is_start}
    # These calls finished before a retry. They get their numbers when the body reaches them again.
    reused = [at for at in records if details[at].on_retry is OnRetry.REUSE]
    for position in reused:
        waiting.pop(position, None)
    numbers = step_numbers([*ended, *(at for at in waiting if at not in ended)])
    steps = []
    last = run.progress.began
    for position in (*ended, *reused):
        if position != CANCEL:
            steps.append(_recorded(position, records[position], last))
            steps[-1].number = str(numbers.get(position.removesuffix(UNDO), ""))
        last = max(last, details[position].at)
    skipped = [_recorded(at, records[at], last) for at, detail in details.items() if detail.is_skipped]
    # After a pivot, a restart skips steps that were not undone, and a fork copies their records.
    were_undone = not run.progress.pivot and not any(each.copied for each in details.values())
    for step in skipped:
        step.note = "ran, and was undone before a retry" if were_undone else "ran before a retry"
    steps = [*heapq.merge(steps, skipped, key=lambda step: details[step.position].at)]
    is_running = run.status is Status.RUNNING
    if run.outcome.cause is not None and not run.has_ended and not waiting:
        state = "in progress" if is_running else "next"
        return steps + [
            TimelineStep(number="", step=f"undo {name}", state=state, attempts_made=int(is_running))
            for name in replayed.undo[:1]
        ]
    for position, name in waiting.items():
        step = TimelineStep(
            number=str(numbers[position]), step=name, state="in progress" if is_running else "next"
        )
        step.position = position
        start = details.get(position) if position not in ended else None
        if (start and not start.is_start) or (
            name.startswith("signal ") and (is_running or run.wait.signals)
        ):
            step.state = "waits"
        if position in remote_runs:
            step.state = "waits"
            step.remote_run = remote_runs[position]
        if step.state != "next":
            step.attempts_made = 1
            step.began = start.at if start else last
            step.took_s = max(0.0, min(start.until if start else now, now) - step.began)
        steps.append(step)
    return steps


def _recorded(position: str, record: StepRecord, before: float) -> TimelineStep:
    """Return the timeline row for a finished call. `before` is the time of the previous record."""
    detail = read_detail(record.detail)
    step = TimelineStep(number="", step=record.name, state="done", attempts=detail.attempts)
    step.attempts_made = detail.attempts
    step.began = detail.at - detail.took_s
    step.took_s = detail.took_s
    step.position = position
    step.has_undo = detail.needs_undo and not position.endswith(UNDO)
    step.failed_attempts = detail.failed_attempts
    step.remote_run = detail.remote_run or None
    if detail.is_skipped:
        step.state = "skipped"
    elif detail.interrupted:
        step.state = "cancelled"
        step.began = before
        step.took_s = max(0.0, detail.at - before)
    elif record.name == "sleep" and not detail.arguments:
        step.state = "waited"
    elif record.name.startswith("signal ") and not detail.arguments:
        step.state = "waited"
        step.began = before
        step.took_s = max(0.0, detail.at - before)
        step.error = None if record.result else "timed out waiting for the signal"
    elif detail.cause is not None:
        step.state = "failed"
        step.error = redact(str(detail.cause))
    elif position.endswith(UNDO):
        step.state = "undone"
    return step
