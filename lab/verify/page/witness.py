"""Draws the operations that show a violation: one lane for each process, time to scale."""

from __future__ import annotations

from collections.abc import Sequence

from coterie._core.gateway.html import Markup, Timeline
from coterie.testing.history import Interval
from coterie.testing.history.operations import describe

__all__ = ["draw_witness"]

_LANE, _BAR = 40, 13
_SHOWN = 30
_CHARACTER = 6.7
_LABEL = 70


def draw_witness(operations: Sequence[Interval]) -> Markup:
    """Return the drawing; of a long witness its first operations."""
    shown = operations[:_SHOWN]
    processes = list(dict.fromkeys(str(op.process) for op in shown))
    known = [op.end_ns for op in shown if op.end_ns is not None and op.outcome != "unknown"]
    first_ns = min(op.start_ns for op in shown)
    last_ns = max([*known, *(op.start_ns for op in shown)])
    bottom = len(processes) * _LANE + 14
    drawing = Timeline(first_ns / 1e9, last_ns / 1e9, height=bottom + 22)
    for place, process in enumerate(processes):
        drawing.lane(place * _LANE + 32, process)
    free = dict.fromkeys(processes, 0.0)
    for op in shown:
        process = str(op.process)
        y = processes.index(process) * _LANE + 26
        unknown = op.outcome == "unknown" or op.end_ns is None
        start = drawing.x(op.start_ns / 1e9)
        end = drawing.right if op.end_ns is None or unknown else max(drawing.x(op.end_ns / 1e9), start + 4)
        style = "unknown" if unknown else "witness" if op.outcome == "ok" else "fail"
        label, tip = describe(op), _tip(op)
        drawing.box(start, y, end - start, _BAR, f"span {style}", radius=3, tip=tip)
        # A label that would cover the one before it is left out: pointing at the bar shows it.
        text = label if len(label) <= _LABEL else f"{label[: _LABEL - 2]} …"
        left = min(start, drawing.width - len(text) * _CHARACTER - 4)
        if left >= free[process]:
            drawing.text(left, y - 4, text, "label", tip=tip)
            free[process] = left + len(text) * _CHARACTER + 6
    drawing.axis(bottom)
    return drawing.render("The operations of the witness", class_="fluid")


def _tip(op: Interval) -> str:
    until = "?" if op.end_ns is None or op.outcome == "unknown" else f"{op.end_ns / 1e9:.3f} s"
    error = f"\n{op.error}" if op.error else ""
    return f"{describe(op)}\nprocess {op.process}, {op.start_ns / 1e9:.3f} s to {until}{error}"
