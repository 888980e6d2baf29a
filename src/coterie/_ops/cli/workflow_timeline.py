"""Draws the steps of a run as a timeline, for a terminal."""

import json
import math
from collections.abc import Iterator, Mapping, Sequence

import click

from ..admin.run_details import StepValues
from ..admin.timeline import TimelineStep
from .output import json_line, moment, prints_unicode, span, visible

_MAX_LINES = 100
"""The maximum number of steps shown. JSON output has all steps."""
_MIN_BAR, _MAX_BAR = 12, 40
_OTHER_COLUMNS = 33
"""The columns that a line needs in addition to the name, the time and the bar."""
_LABEL_WIDTH = 12
_MIN_WIDTH = 100
"""Values are cut at the width of the terminal, but not before this column."""
_MIN_S = 0.0005
"""Shorter durations are not shown. A transaction has no duration, because its record commits with it."""
_STYLES = {
    "done": ("█", "#", "green"),
    "undone": ("▓", "<", "yellow"),
    "skipped": ("▓", "<", "yellow"),
    "failed": ("▒", "x", "red"),
    "cancelled": ("▒", "x", "yellow"),
    "waited": ("░", ".", "blue"),
    "in progress": ("█", ">", "cyan"),
    "waits": ("░", ".", "cyan"),
    "next": ("", "", "yellow"),
}
"""For each step state: the bar character, its fallback for consoles without Unicode, and the colour."""


def lines(steps: Sequence[TimelineStep], width: int, values: Mapping[str, StepValues] = {}) -> Iterator[str]:
    """Yield the timeline as lines for a terminal with `width` columns. Names are never cut off."""
    if len(steps) > _MAX_LINES:
        yield f"(the last {_MAX_LINES} of {len(steps)} steps; --json prints all)"
        steps = steps[-_MAX_LINES:]
    timed = [(step.began, step.began + (step.took_s or 0.0)) for step in steps if step.began is not None]
    first = min((began for began, _ in timed), default=0.0)
    last = max((end for _, end in timed), default=0.0)
    number_width = max(len(step.number) for step in steps)
    names = [f"{step.number:{number_width}}  {visible(step.step)}" for step in steps]
    longest = max(map(len, names))
    time_width = len("00:00:00") if moment(first)[:10] == moment(last)[:10] else len(moment(first))
    bar = min(_MAX_BAR, max(_MIN_BAR, width - longest - time_width - _OTHER_COLUMNS))
    title = f"{'step':{longest}}  {'began':{time_width}}  {'took':>7}  {span(last - first)} in all"
    yield click.style(title, dim=True)
    indent = " " * (number_width + 4)
    longest_value = max(width, _MIN_WIDTH) - len(indent) - _LABEL_WIDTH
    for name, step in zip(names, steps, strict=True):
        colour = _STYLES[step.state][2]
        began = "" if step.began is None else moment(step.began)[-time_width:]
        took = span(step.took_s) if step.took_s and step.took_s >= _MIN_S else ""
        labels = [] if step.state == "done" else [step.state]
        if step.is_open and 0 < step.attempts_made < step.attempts:
            labels.append(f"next attempt: {step.attempts}")
        elif step.attempts > 1:
            labels.append(f"at attempt {step.attempts}" if step.is_open else f"{step.attempts} tries")
        drawn = f"{_bar(step, first, (last - first) / bar):{bar if labels else 0}}"
        columns = f"{name:{longest}}  {began:{time_width}}  {took:>7}"
        yield f"{columns}  {click.style(drawn, fg=colour)}  {', '.join(labels)}".rstrip()
        for label, text in _facts(step, values.get(step.position), longest_value):
            yield click.style(f"{indent}{label:{_LABEL_WIDTH}}{visible(text)}", dim=True)
        if step.error:
            yield click.style(f"{indent}{'error':{_LABEL_WIDTH}}{visible(step.error)}", fg=colour)


def _facts(step: TimelineStep, values: StepValues | None, longest: int) -> Iterator[tuple[str, str]]:
    """Yield the labels and texts of the lines under a step. Values are cut at `longest` characters."""
    arguments = json.loads(values.arguments) if values and values.arguments else None
    result = json.loads(values.result) if values and values.result else None
    if arguments:
        text = ", ".join(f"{name}={json_line(value)}" for name, value in arguments.items())
        yield "arguments", _cut(text, longest)
    if step.note:
        yield "note", step.note
    if step.child:
        yield "child", f"{step.child} ({step.child_status})" if step.child_status else step.child
    if step.remote_run:
        yield "child", step.remote_run
    for attempt in step.failed_attempts:
        yield f"attempt {attempt.number}", f"failed at {moment(attempt.at)}: {attempt.error}"
    if result is not None:
        yield "value" if step.state == "waited" else "result", _cut(json_line(result), longest)


def _cut(text: str, longest: int) -> str:
    return text if len(text) <= longest else f"{text[: longest - 1]}…"


def _bar(step: TimelineStep, first: float, scale_s: float) -> str:
    """Return a step's bar: one character per `scale_s` seconds, offset from `first`, and at least one."""
    if step.began is None:
        return ""
    start, end = ((at - first) / (scale_s or 1.0) for at in (step.began, step.began + (step.took_s or 0.0)))
    before = math.floor(start)
    return " " * before + _STYLES[step.state][0 if prints_unicode() else 1] * max(1, round(end) - before)
