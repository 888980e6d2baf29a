"""Draws successes, errors and latencies of all workloads over time, with the faults behind them."""

from __future__ import annotations

import math

from coterie._core.gateway.html import Markup, Timeline

from ..report import Part, Report
from ..tally import Tally, percentile

__all__ = ["draw_timeline"]

_TOP = 34
_COUNTS, _LATENCIES, _GAP = 56, 56, 22
_MS = (0.1, 10_000.0)
"""The ends of the logarithmic scale of latencies, in milliseconds."""
_CHARACTER = 7.0


def draw_timeline(report: Report) -> Markup:
    """Return the drawing: a lane for the faults, then for each workload its counts and its latencies."""
    lane = _COUNTS + _LATENCIES + _GAP
    bottom = _TOP + len(report.parts) * lane
    end_s = max(report.elapsed_s, 0.001)
    drawing = Timeline(0.0, end_s, height=bottom + 22)
    drawing.text(drawing.left - 10, 18, "faults", "name", anchor="end")
    for fault in report.faults:
        until_s = end_s if fault.end_s is None else fault.end_s
        start, end = drawing.x(fault.start_s), drawing.x(until_s)
        tip = f"{fault} at {fault.start_s:.2f} s, for {until_s - fault.start_s:.2f} s"
        drawing.box(start, 6, end - start, bottom - 6, "fault", tip=tip)
        member = f"{fault.member}{'*' if fault.leader else ''}"
        names = (f"{fault.kind} {member}", f"{fault.kind[0].upper()} {member}")
        fitting = (name for name in names if end - start > len(name) * _CHARACTER + 6)
        drawing.text(start + 4, 18, next(fitting, ""), "fault-name", tip=tip)
    for place, part in enumerate(report.parts):
        _draw_part(drawing, part, _TOP + place * lane)
    drawing.axis(bottom)
    worked = drawing.x(report.worked_s)
    drawing.line(worked, 23, worked, bottom, "worked")
    tip = "The faults have ended and everything is healed: from here on all operations must succeed."
    drawing.text(worked - 4, 33, "end of work", "scale", anchor="end", tip=tip)
    return drawing.render("Operations and faults over time", class_="fluid")


def _draw_part(drawing: Timeline, part: Part, top: float) -> None:
    base = top + _COUNTS
    drawing.text(drawing.left - 10, top + 16, part.workload.name, "name", anchor="end")
    drawing.line(drawing.left, base, drawing.right, base, "axis")
    _draw_counts(drawing, part.tally, base)
    for ms, label in ((1.0, "1 ms"), (100.0, "100 ms"), (10_000.0, "10 s")):
        y = _height(ms, base)
        drawing.line(drawing.left, y, drawing.right, y, "grid")
        drawing.text(drawing.left - 10, y + 3, label, "scale", anchor="end")
    for style, share in (("p99", 0.99), ("p50", 0.5)):
        drawing.add("path", class_=f"latency {style}", d=_latencies(drawing, part.tally, share, base))


def _draw_counts(drawing: Timeline, tally: Tally, base: float) -> None:
    most = max(bucket.ok + bucket.failed + bucket.unknown for bucket in tally.buckets) or 1
    rate = f"{most / tally.width_s:,.0f}/s"
    drawing.text(drawing.left - 10, base - 24, rate, "scale", anchor="end", tip="the highest rate")
    for place, bucket in enumerate(tally.buckets):
        at_s = place * tally.width_s
        left, right = drawing.x(at_s), drawing.x(at_s + tally.width_s)
        counts = {"ok": bucket.ok, "failed": bucket.failed, "unknown": bucket.unknown}
        tip = f"from {at_s:.1f} s: " + ", ".join(f"{count} {name}" for name, count in counts.items())
        y = base
        for name, count in counts.items():
            if count:
                height = max(count * (_COUNTS - 6) / most, 1.5 if name == "unknown" else 0.5)
                y -= height
                drawing.box(left, y, right - left - 0.8, height, name, tip=tip)


def _latencies(drawing: Timeline, tally: Tally, share: float, base: float) -> str:
    """Return the path through a percentile of each bucket, interrupted where nothing succeeded."""
    path, joined = "", False
    for place, bucket in enumerate(tally.buckets):
        if bucket.latencies_ms:
            y = _height(percentile(bucket.latencies_ms, share), base)
            start, end = drawing.x(place * tally.width_s), drawing.x((place + 1) * tally.width_s)
            # Each bucket has a short stroke, so that one between two gaps is seen, too.
            path += f"{'L' if joined else 'M'}{start + 2:.1f} {y:.1f}H{end - 2:.1f}"
        joined = bool(bucket.latencies_ms)
    return path


def _height(ms: float, base: float) -> float:
    """Return where a latency is, below the base of the counts."""
    low, high = (math.log10(end) for end in _MS)
    place = (math.log10(min(max(ms, _MS[0]), _MS[1])) - low) / (high - low)
    return base + 4 + (_LATENCIES - 4) * (1 - place)
