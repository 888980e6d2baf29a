"""Draws a saved run of the benchmark `shop` as bars, for docs/reference/benchmarks.md.

python -m benchmarks.chart benchmarks/results/published.json > docs/images/shop.svg
"""

import json
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

PANELS = {
    "orders": "Orders per CPU-second (more is better)",
    "longest interruption": "Longest interruption, in seconds",
    "lines of code": "Lines of code",
}
LABELS = {"coterie": "Coterie, maps", "coterie_sql": "Coterie, SQL", "dbos": "DBOS"}
PANEL_WIDTH = 330
LABEL_WIDTH = 100
BAR_WIDTH = 170
ROW_HEIGHT = 26


def _panel(title: str, values: Mapping[str, float], left: int) -> Iterator[str]:
    yield f'<text x="{left}" y="22" font-weight="bold">{title}</text>'
    for row, (name, value) in enumerate(values.items()):
        top, start = 36 + row * ROW_HEIGHT, left + LABEL_WIDTH
        width = round(BAR_WIDTH * value / max(values.values()))
        colour = "#0b7285" if name.startswith("coterie") else "#adb5bd"
        yield f'<text x="{left}" y="{top + 14}">{LABELS.get(name, name.title())}</text>'
        yield f'<rect x="{start}" y="{top}" width="{width}" height="18" fill="{colour}"/>'
        yield f'<text x="{start + width + 5}" y="{top + 14}">{value:.3g}</text>'


def chart(report: Path) -> str:
    """Return the SVG for a file that `python -m benchmarks shop --save FILE` has written."""
    rows = json.loads(report.read_text(encoding="utf-8"))["benchmarks"]["shop"]["rows"]
    busiest = max(row["in_flight"] for row in rows)
    rows = [row for row in rows if row["in_flight"] == busiest]
    shapes: list[str] = []
    for place, (part, title) in enumerate(PANELS.items()):
        values = {row["name"]: row["median"] for row in rows if row["part"] == part}
        shapes += _panel(title, values, 12 + place * PANEL_WIDTH)
    size = f"0 0 {len(PANELS) * PANEL_WIDTH} {44 + len({row['name'] for row in rows}) * ROW_HEIGHT}"
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="{size}" font-family="sans-serif" font-size="13">'
    )
    return "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *shapes, "</svg>\n"])


if __name__ == "__main__":
    sys.stdout.write(chart(Path(sys.argv[1])))
