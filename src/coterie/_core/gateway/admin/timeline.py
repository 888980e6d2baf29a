"""The steps of a run: when each began, how long it took, and how it ended."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from ...kernel import StepRecord
from ...kernel.telemetry.logs import redact
from ...work.workflows import Head, Status
from ...work.workflows.records import UNDO, number_of, read_detail
from ...work.workflows.replay import Replayed

__all__ = ["Step", "steps_of"]


class Step(msgspec.Struct, kw_only=True):
    """A line of the timeline. Times are in seconds since 1970."""

    number: str
    """3, or 4.0.1 for the first step in the first branch of a `gather`."""
    step: str
    state: str
    """`done`, `undone`, `failed`, `cancelled`, `waited`, `in progress`, `waits` or `next`."""
    began: float | None = None
    took_s: float | None = None
    attempts: int = 1
    error: str | None = None


class _Ends:
    """When the last call had ended before each one, in the body and in each branch of a `gather`."""

    def __init__(self, began: float) -> None:
        self._ends = {"": began}
        self._gathers: dict[str, float] = {}
        """When each began."""

    def before(self, position: str) -> float:
        branch = position.rpartition(".")[0]
        if branch in self._ends:
            return self._ends[branch]
        gather = branch.rpartition(".")[0]
        if gather not in self._gathers:
            self._gathers[gather] = self.before(gather)
        return self._gathers[gather]

    def add(self, position: str, end: float) -> None:
        branch = position.rpartition(".")[0]
        self._ends[branch] = max(self._ends.get(branch, 0.0), end)
        if branch:
            self.add(branch.rpartition(".")[0], end)


def steps_of(head: Head, records: Mapping[str, StepRecord], replayed: Replayed, now: float) -> list[Step]:
    """Return the steps of a run: those that were done, then those that were undone, then what is next."""
    records = {at: each for at, each in records.items() if not read_detail(each.detail).is_start}
    ends = _Ends(head.began)
    steps: list[Step] = []
    undone: list[Step] = []
    for position, record in records.items():
        step = _recorded(position, record, ends.before(position), now)
        if position.endswith(UNDO):
            undone.append(step)
            continue
        steps.append(step)
        ends.add(position, (step.began or 0.0) + (step.took_s or 0.0))
    steps += sorted(undone, key=lambda step: step.began or 0.0)
    if head.has_ended:
        return steps
    if head.cause is not None:
        state = "in progress" if head.status is Status.RUNNING else "next"
        return steps + [Step(number="", step=f"undo {name}", state=state) for name in replayed.undo[:1]]
    is_running = head.status is Status.RUNNING
    for position, name in replayed.open:
        if position not in records:
            step = Step(number=number_of(position), step=name, state="in progress" if is_running else "next")
            if name.startswith("signal ") and (is_running or head.signals):
                step.state = "waits"
            if step.state != "next":
                step.began = ends.before(position)
                step.took_s = max(0.0, now - step.began)
            steps.append(step)
    return steps


def _recorded(position: str, record: StepRecord, before: float, now: float) -> Step:
    detail = read_detail(record.detail)
    step = Step(number=number_of(position), step=record.name, state="done", attempts=detail.attempts)
    step.began, step.took_s = detail.at - detail.took_s, detail.took_s
    if detail.until:
        step.state, step.took_s = "waits", max(0.0, min(detail.until, now) - detail.at)
    elif detail.interrupted:
        step.state, step.began, step.took_s = "cancelled", before, max(0.0, detail.at - before)
    elif record.name == "sleep" and not detail.arguments:
        step.state = "waited"
    elif record.name.startswith("signal ") and not detail.arguments:
        step.state, step.began, step.took_s = "waited", before, max(0.0, detail.at - before)
        step.error = None if record.result else "no signal came in time"
    elif detail.cause is not None:
        step.state, step.error = "failed", redact(str(detail.cause))
    elif position.endswith(UNDO):
        step.state = "undone"
    return step
