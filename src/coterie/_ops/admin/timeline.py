"""The timeline of a run: when each step started, how long it took, and its outcome."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from coterie._core.effects import StepRecord
from coterie._core.replay.compatibility import Replayed
from coterie._core.runs.journal import CANCEL, UNDO, OnRetry, read_detail, step_numbers
from coterie._core.runs.state import RunRecord, Status
from coterie._core.telemetry.logs import redact

__all__ = ["TimelineStep", "steps_of"]


class TimelineStep(msgspec.Struct, kw_only=True):
    """One row of a run's timeline. Times are in seconds since 1970."""

    number: str
    """Steps are numbered in the order in which they finished. An undo has the number of its step."""
    step: str
    state: str
    """`done`, `undone`, `failed`, `cancelled`, `waited`, `in progress`, `waits` or `next`."""
    began: float | None = None
    took_s: float | None = None
    attempts: int = 1
    error: str | None = None
    remote_run: str | None = None
    """The run of another app that the step waits or has waited for, with its state."""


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
    is_running = run.status is Status.RUNNING
    if run.outcome.cause is not None and not run.has_ended and not waiting:
        state = "in progress" if is_running else "next"
        return steps + [
            TimelineStep(number="", step=f"undo {name}", state=state) for name in replayed.undo[:1]
        ]
    for position, name in waiting.items():
        step = TimelineStep(
            number=str(numbers[position]), step=name, state="in progress" if is_running else "next"
        )
        start = details.get(position) if position not in ended else None
        if (start and not start.is_start) or (
            name.startswith("signal ") and (is_running or run.wait.signals)
        ):
            step.state = "waits"
        if position in remote_runs:
            step.state = "waits"
            step.remote_run = remote_runs[position]
        if step.state != "next":
            step.began = start.at if start else last
            step.took_s = max(0.0, min(start.until if start else now, now) - step.began)
        steps.append(step)
    return steps


def _recorded(position: str, record: StepRecord, before: float) -> TimelineStep:
    """Return the timeline row for a finished call. `before` is the time of the previous record."""
    detail = read_detail(record.detail)
    step = TimelineStep(number="", step=record.name, state="done", attempts=detail.attempts)
    step.began = detail.at - detail.took_s
    step.took_s = detail.took_s
    step.remote_run = detail.remote_run or None
    if detail.interrupted:
        step.state = "cancelled"
        step.began = before
        step.took_s = max(0.0, detail.at - before)
    elif record.name == "sleep" and not detail.arguments:
        step.state = "waited"
    elif record.name.startswith("signal ") and not detail.arguments:
        step.state = "waited"
        step.began = before
        step.took_s = max(0.0, detail.at - before)
        step.error = None if record.result else "no signal came in time"
    elif detail.cause is not None:
        step.state = "failed"
        step.error = redact(str(detail.cause))
    elif position.endswith(UNDO):
        step.state = "undone"
    return step
