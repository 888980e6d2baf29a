"""Drawings in SVG, and timelines: drawings whose horizontal axis is time."""

import math
from collections.abc import Iterator
from typing import Literal

from coterie._ops.html.markup import Markup, element


class Drawing:
    """Collects SVG shapes. A shape's `style` is its CSS classes, so that its colours come from the page.

    Lengths are in pixels. A `tip` is shown when a person points at the shape.
    """

    def __init__(self, width: float, height: float) -> None:
        self.width = width
        self.height = height
        self._shapes: list[Markup] = []

    def add(self, name: str, /, *children: str, tip: str = "", **attributes: str | float | None) -> None:
        """Add an SVG element with the tag `name`."""
        title = element("title", tip) if tip else ""
        self._shapes.append(element(name, *children, title, **attributes))

    def line(
        self, x1: float, y1: float, x2: float, y2: float, style: str, *, marker: str | None = None
    ) -> None:
        """Add a line. `marker` is the id of the SVG marker, such as an arrowhead, at its end."""
        end = marker and f"url(#{marker})"
        self.add("line", class_=style, x1=x1, y1=y1, x2=x2, y2=y2, marker_end=end)

    def box(
        self, x: float, y: float, width: float, height: float, style: str, *, radius: int = 0, tip: str = ""
    ) -> None:
        """Add a rectangle, which is never too small to be seen."""
        width = max(width, 0.5)
        height = max(height, 0.5)
        self.add("rect", class_=style, x=x, y=y, width=width, height=height, rx=radius or None, tip=tip)

    def text(
        self,
        x: float,
        y: float,
        text: str,
        style: str = "",
        *,
        anchor: Literal["middle", "end"] | None = None,
        tip: str = "",
    ) -> None:
        """Add a line of text that begins at `x`, or has its middle or end there; `y` is its baseline."""
        self.add("text", text, class_=style or None, x=x, y=y, text_anchor=anchor, tip=tip)

    def path(self, x: float, y: float, steps: str, style: str, *, tip: str = "") -> None:
        """Add a path that starts at (x, y) and continues with the SVG path commands `steps`."""
        self.add("path", class_=style, d=f"M{x:.1f} {y:.1f}{steps}", tip=tip)

    def render(self, label: str, **attributes: str) -> Markup:
        """Return the drawing as an `<svg>` element. `label` describes it for screen readers."""
        width = math.ceil(self.width)
        height = math.ceil(self.height)
        return element(
            "svg",
            self._shapes,
            role="img",
            aria_label=label,
            width=width,
            height=height,
            viewBox=f"0 0 {width} {height}",
            **attributes,
        )


class Timeline(Drawing):
    """A drawing of what happened from `start_s` to `end_s`, in lanes with their names at the left."""

    def __init__(self, start_s: float, end_s: float, *, height: float, width: float = 1240) -> None:
        super().__init__(width, height)
        self.left: float = 110.0
        self.right: float = self.width - 24.0
        self._start_s = start_s
        self._seconds = end_s - start_s or 1.0

    def x(self, time_s: float) -> float:
        """Return the x coordinate of a time."""
        return self.left + (self.right - self.left) * (time_s - self._start_s) / self._seconds

    def lane(self, y: float, name: str) -> None:
        """Add a horizontal line across the whole timeline, with `name` at its left."""
        self.text(self.left - 10, y + 4, name, "name", anchor="end")
        self.line(self.left, y, self.right, y, "lane")

    def axis(self, y: float) -> None:
        """Add the axis with its labels; it needs 20 pixels below `y`."""
        self.line(self.left, y, self.right, y, "axis")
        for time_s, label in _ticks(self._start_s, self._seconds):
            x = self.x(time_s)
            self.line(x, y, x, y + 4, "axis")
            self.text(x, y + 16, label, "scale", anchor="middle")


def _ticks(start_s: float, seconds: float) -> Iterator[tuple[float, str]]:
    """Yield 4 to 13 round times for the ticks of the axis, with their labels."""
    step_s = 10.0 ** math.floor(math.log10(seconds / 4))
    step_s *= next(factor for factor in (1, 2, 5) if seconds / (step_s * factor) <= 12)
    digits = max(0, -math.floor(math.log10(step_s)))
    for number in range(math.ceil(start_s / step_s), math.floor((start_s + seconds) / step_s) + 1):
        yield number * step_s, f"{number * step_s:.{digits}f} s"
