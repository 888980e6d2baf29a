"""The steps of a run as a timeline: when each began, how long it took, and how it ended."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

import click
import msgspec

from ..runtime import Record
from ..workflows import Head, Status
from ..workflows.records import UNDO, number_of, read_detail
from ..workflows.replay import Replayed
from .output import moment, prints_unicode, span, visible

__all__ = ["Step", "lines", "steps_of"]

_MOST_LINES = 100
"""How many steps a person reads."""
_SHORTEST_BAR, _LONGEST_BAR = 12, 40
_OTHERS = 33
"""How many columns a line has beside the name, the time and the bar."""
_SHORTEST_S = 0.0005
"""What took less has no length. A transaction has none either: its record is a part of it."""
_LOOKS = {
    "done": ("█", "#", "green"),
    "undone": ("▓", "<", "yellow"),
    "failed": ("▒", "x", "red"),
    "waited": ("░", ".", "blue"),
    "in progress": ("█", ">", "cyan"),
    "waits": ("░", ".", "cyan"),
    "next": ("", "", "yellow"),
}
"""How a step is drawn: its character, the one for consoles without Unicode, and its colour."""


class Step(msgspec.Struct, kw_only=True):
    """A line of the timeline. Times are in seconds since 1970."""

    number: str
    """3, or 4.0.1 for the first step in the first branch of a `gather`."""
    step: str
    state: str
    """`done`, `undone`, `failed`, `waited`, `in progress`, `waits` or `next`."""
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


def steps_of(head: Head, records: Mapping[str, Record], replayed: Replayed, now: float) -> list[Step]:
    """Return the steps of a run: those that were done, then those that were undone, then what is next."""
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


def _recorded(position: str, record: Record, before: float, now: float) -> Step:
    detail = read_detail(record.detail)
    step = Step(number=number_of(position), step=record.name, state="done", attempts=detail.attempts)
    step.began, step.took_s = detail.at - detail.took_s, detail.took_s
    if record.name == "sleep" and not detail.arguments:
        until = msgspec.msgpack.decode(record.result, type=float)
        step.state, step.took_s = "waited" if until <= now else "waits", min(until, now) - detail.at
    elif record.name.startswith("signal ") and not detail.arguments:
        step.state, step.began, step.took_s = "waited", before, max(0.0, detail.at - before)
        step.error = None if record.result else "no signal came in time"
    elif detail.cause is not None:
        step.state, step.error = "failed", f"{detail.cause.code}: {detail.cause.message}"
    elif position.endswith(UNDO):
        step.state = "undone"
    return step


def lines(steps: Sequence[Step], width: int) -> Iterator[str]:
    """Yield the timeline as lines for a terminal with `width` columns. Names are never cut off."""
    if len(steps) > _MOST_LINES:
        yield f"(the last {_MOST_LINES} of {len(steps)} steps; --json prints all)"
        steps = steps[-_MOST_LINES:]
    timed = [(step.began, step.began + (step.took_s or 0.0)) for step in steps if step.began is not None]
    first = min((began for began, _ in timed), default=0.0)
    last = max((end for _, end in timed), default=0.0)
    numbers = max(len(step.number) for step in steps)
    names = [f"{step.number:{numbers}}  {visible(step.step)}" for step in steps]
    longest = max(map(len, names))
    times = len("00:00:00") if moment(first)[:10] == moment(last)[:10] else len(moment(first))
    bar = min(_LONGEST_BAR, max(_SHORTEST_BAR, width - longest - times - _OTHERS))
    title = f"{'step':{longest}}  {'began':{times}}  {'took':>7}  {span(last - first)} in all"
    yield click.style(title, dim=True)
    for name, step in zip(names, steps, strict=True):
        colour = _LOOKS[step.state][2]
        began = "" if step.began is None else moment(step.began)[-times:]
        took = span(step.took_s) if step.took_s and step.took_s >= _SHORTEST_S else ""
        told = [] if step.state == "done" else [step.state]
        if step.attempts > 1:
            told.append(f"{step.attempts} tries")
        drawn = f"{_bar(step, first, (last - first) / bar):{bar if told else 0}}"
        times_told = f"{name:{longest}}  {began:{times}}  {took:>7}"
        yield f"{times_told}  {click.style(drawn, fg=colour)}  {', '.join(told)}".rstrip()
        if step.error:
            yield click.style(f"{'':{numbers}}  {visible(step.error)}", fg=colour)


def _bar(step: Step, first: float, scale_s: float) -> str:
    """Return a step to scale: a character for each `scale_s` seconds since `first`, and at least one."""
    if step.began is None:
        return ""
    start, end = ((at - first) / (scale_s or 1.0) for at in (step.began, step.began + (step.took_s or 0.0)))
    before = math.floor(start)
    return " " * before + _LOOKS[step.state][0 if prints_unicode() else 1] * max(1, round(end) - before)
