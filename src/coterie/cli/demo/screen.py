"""Draws the demo on a terminal of 80 by 24 characters."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from ...gateway.admin.demo import DemoCheck, DemoProgress, DemoReply
from ..output import visible
from .cluster import FAR, NODES

__all__ = ["picture", "scene_text"]

_WIDTH = 78
_COLUMN = 17


def scene_text(progress: DemoProgress, index: int) -> RenderableType:
    """Return a scene with what has been checked so far."""
    scene, checks = progress.scenes[index], progress.checks[index]
    number = f"{index + 1}/{len(progress.scenes)}  "
    grid = Table.grid()
    grid.add_column(width=_WIDTH)
    grid.add_row(Text.assemble((number, "cyan"), (scene.title, "bold")))
    grid.add_row(Padding(Text(scene.explanation, "dim"), (0, 0, 0, len(number))))
    return Group(grid, *map(_check_line, checks), "")


def _check_line(check: DemoCheck) -> Text:
    color = "red" if not check.ok else "yellow" if check.observed.startswith("refused") else "green"
    mark = ("  ✓  ", "green") if check.ok else ("  ✗  ", "bold red")
    return Text.assemble(mark, (f"{check.node:8}", "bold"), f"{check.what:41}", (check.observed, color))


def picture(progress: DemoProgress) -> RenderableType:
    """Return the network, and under each node what it reads. The scene's map is highlighted."""
    focus, cut = progress.scenes[len(progress.checks) - 1].map, bool(progress.cut_off)
    near = "".join(f"● {name} ".ljust(_COLUMN + 2, "━") for name in NODES[:2])
    link = ("╸ ✗ ╺━", "bold red") if cut else ("━━━━━━", "green")
    network = Text.assemble(
        (" ■ database ━━━" + near, "green"), link, (f"● {FAR}", "red" if cut else "green")
    )
    network.highlight_words([*NODES, "database"], "bold default")
    lines = [network]
    for name, consistency in progress.maps.items():
        replies = [progress.values[name].get(node) for node in NODES]
        known = [each.value for each in replies if each and not each.error]
        columns = [_cell(each, known, stacked=name == "comments") for each in replies]
        labels = [Text(consistency, "bold cyan" if name == focus else "bold"), Text(name, "dim")]
        for row in range(3):
            label, *cells = (each[row] if row < len(each) else Text() for each in (labels, *columns))
            label.align("left", 14)
            for cell in cells:
                cell.truncate(_COLUMN + 2, overflow="ellipsis", pad=True)
            marker = (" ▌ " if name == focus and row < len(labels) else "   ", "cyan")
            wall = ("┊     " if cut else "      ", "red")
            lines.append(Text.assemble(marker, label, cells[0], cells[1], wall, cells[2]))
    for line in lines:
        line.rstrip()
        line.no_wrap = True
    return Group(*lines, "")


def _cell(reply: DemoReply | None, known: Sequence[object], *, stacked: bool) -> list[Text]:
    """Return the lines of one answer. An element that some node lacks is yellow."""
    if reply is None:
        return [Text("…", "dim")]
    if reply.error:
        return [Text(reply.error.replace("_", " "), "red")]
    if not isinstance(reply.value, list):
        return [Text(f"{reply.value} left")]
    others = [each for each in known if isinstance(each, list)]
    items = [Text(visible(e), "" if all(e in each for each in others) else "yellow") for e in reply.value]
    return [Text("empty", "dim")] if not items else items if stacked else [Text(", ").join(items)]
