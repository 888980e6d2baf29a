"""Assembles the HTML page of a simulation's diagram: verdict, faults, overview and detail view."""

from collections.abc import Iterator

from coterie._ops.html import Markup, Template, element

from ...pages import PAGE, fault_list, headline
from ..universes.universe import Result, Verdict
from .detail import draw_detail, window
from .drawing import Drawing
from .focus import focus
from .overview import draw_overview
from .scene import compose

_TITLES = {
    Verdict.OK: "Every promise was kept",
    Verdict.VIOLATED: "A promise was broken",
    Verdict.CRASHED: "The program failed",
    Verdict.INCONCLUSIVE: "The universe could not be checked",
}
_PAGE = Template(
    PAGE.style
    + """
body { max-width: 1500px; }
.down { stroke: var(--panel); stroke-width: 5; stroke-dasharray: 3 4; }
.cross { fill: none; stroke: var(--accent); stroke-width: 2; }
.window { fill: none; stroke: var(--soft); } .gap { stroke: var(--line); stroke-dasharray: 1 5; }
.fault-line { stroke: var(--fault); stroke-dasharray: 4 4; }
.tick { stroke: var(--ok); } .tick.fail { stroke: var(--failed); } .tick.unknown { stroke: var(--unknown); }
.diamond { fill: var(--accent); stroke: var(--panel); } svg .label.handler { fill: var(--soft); }
.behind { fill: var(--panel); fill-opacity: .85; }
.call { --arrow: var(--call); } .reply { --arrow: var(--handler); } .store { --arrow: var(--edge); }
.packet { --arrow: var(--soft); } .lost { --arrow: var(--unknown); stroke-dasharray: 4 3; }
.arrow { stroke: var(--arrow); stroke-width: 1.2; } marker { fill: var(--arrow); }
"""
)


def render(result: Result, *, title: str, replay: str = "") -> str:
    """Return the HTML diagram of a simulation that was run with `UniverseRequest.record`.

    `title` is the page's title, and `replay` is the command that reproduces the simulation.
    """
    scene = compose(result)
    close = focus(scene)
    verdict = _TITLES[result.verdict]
    return _PAGE.render(
        title,
        headline(
            title,
            f"{verdict}: {result.promise}" if result.promise else verdict,
            bad=result.verdict in {Verdict.VIOLATED, Verdict.CRASHED},
            message=result.message[:1].upper() + result.message[1:],
            facts=(
                f"seed {result.seed}",
                f"{result.time_s:.3f} s of virtual time",
                f"{result.events:,} events",
                f"trace {result.digest}",
            ),
            command=replay,
        ),
        fault_list(
            (f"F{band.number} {band.kind}", band.start_s, band.end_s, band.what) for band in scene.bands
        ),
        element("h2", "The whole universe"),
        element(
            "p",
            "Time is to scale. Each stroke is an operation; the frame is what the detail view shows.",
            class_="soft",
        ),
        element("div", draw_overview(scene, window(close)), class_="panel"),
        element("h2", "A close look"),
        element(
            "p",
            "Time runs downwards, and idle periods are shortened. Hover over an item to see its details.",
            class_="soft",
        ),
        _legend(),
        element("div", _arrow_heads(), draw_detail(close), class_="panel"),
        _evidence(result),
    )


def _arrow_heads() -> Markup:
    head = element("path", d="M0 0l7 3.5l-7 3.5z")
    size = {"refX": 6, "refY": 3.5, "markerWidth": 7, "markerHeight": 7}
    markers = [
        element("marker", head, id=f"head-{kind}", class_=kind, orient="auto", **size)
        for kind in ("call", "reply", "store", "packet")
    ]
    return element("svg", markers, width=0, height=0, aria_hidden="true")


def _legend() -> Markup:
    entries = {
        "": "operation",
        "call": "call",
        "handler": "its handler",
        "fail": "failed",
        "unknown": "outcome unknown",
        "witness": "witness",
    }
    listed = []
    for style, text in entries.items():
        drawing = Drawing(12, 12)
        drawing.box(1, 1, 9, 10, f"span {style}", radius=3)
        listed.append(element("li", drawing.render(text), f" {text}"))
    listed += [element("li", text) for text in ("∅ absent", "29·17 value and number of its write")]
    return element("ul", listed, class_="legend")


def _evidence(result: Result) -> Iterator[Markup]:
    if result.detail:
        yield element("h2", "Witness" if result.verdict is Verdict.VIOLATED else "Traceback")
        yield element("pre", result.detail)
    if result.output:
        printed = element("pre", result.output[-8000:])
        yield element("details", element("summary", "What the program printed"), printed)
