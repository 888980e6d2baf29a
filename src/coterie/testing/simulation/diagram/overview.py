"""Draws the diagram's overview of a whole simulation: a line for each host, with time to scale."""

import math

from coterie._ops.html import Markup

from .drawing import Timeline
from .scene import Scene

_TOP = 24.0
_ROW = 22.0
_MAX_TICKS = 20_000


def draw_overview(scene: Scene, window: tuple[float, float]) -> Markup:
    """Draw the overview, with a frame around `window`, the time range of the detail view."""
    bottom = _TOP + _ROW * len(scene.hosts)
    drawing = Timeline(0.0, scene.end_s, height=bottom + 26)
    y = {name: _TOP + _ROW * (index + 0.5) for index, name in enumerate(scene.hosts)}
    left, right = map(drawing.x, window)
    drawing.box(left - 3, _TOP - 6, right - left + 6, bottom - _TOP + 10, "window", radius=4)
    last_x = -math.inf
    for band in scene.bands:
        start = drawing.x(band.start_s)
        end = drawing.x(band.end_s)
        for name in band.hosts or scene.hosts:
            drawing.box(
                start, y[name] - 8, max(end - start, 2), 16, f"fault {band.kind}", radius=2, tip=band.what
            )
        last_x = max(start, last_x + 20)
        drawing.text(last_x, _TOP - 9, f"F{band.number}", "fault-name", anchor="middle", tip=band.what)
    for name in scene.hosts:
        drawing.lane(y[name], name)
    for outage in scene.outages:
        at = y[outage.host]
        drawing.line(drawing.x(outage.start_s), at, drawing.x(outage.end_s), at, "down")
    ticks: dict[str, list[str]] = {}
    for span in scene.spans[:_MAX_TICKS]:
        if not span.witness:
            tick = f"M{drawing.x(span.start_s):.1f} {y[span.host] - 5:.0f}v10"
            ticks.setdefault(span.outcome, []).append(tick)
    for outcome, paths in ticks.items():
        drawing.add("path", class_=f"tick {outcome}", d="".join(paths))
    for span in scene.witness:
        drawing.path(drawing.x(span.start_s), y[span.host] - 6, "l6 6l-6 6l-6-6z", "diamond", tip=span.detail)
    drawing.axis(bottom)
    return drawing.render("The whole universe, to scale", class_="fluid")
