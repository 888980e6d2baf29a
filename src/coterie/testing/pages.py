"""The frame and the styles of the simulator's HTML pages."""

from collections.abc import Iterable

from coterie._ops.html import Markup, Template, element

PAGE = Template(
    """
:root {
  --ok: light-dark(#7b8287, #8d9499);
  --call: light-dark(#3b6fd4, #7aa7ff);
  --handler: light-dark(#a9bfe8, #45629c);
  --failed: light-dark(#cf8500, #e7a94a);
  --unknown: light-dark(#9b45b8, #cf8ae6);
  --fault: light-dark(#8a7f6a, #a59c88); }
header { padding-left: 16px; box-shadow: inset 3px 0 var(--edge); }
header.bad { box-shadow: inset 3px 0 var(--accent); }
.faults { margin: 0; padding: 0; list-style: none; } .faults li { margin: 4px 0; }
.legend { display: flex; flex-wrap: wrap; gap: 4px 16px; margin: 8px 0; padding: 0; list-style: none;
  color: var(--soft); }
.legend svg { display: inline; vertical-align: -1px; }
svg text { paint-order: stroke; stroke: var(--panel); stroke-width: 4px; stroke-linejoin: round; }
svg .fault { fill: var(--fault); fill-opacity: .3; } svg .fault-name { font-weight: 600; stroke: none; }
.span { fill: var(--ok); stroke: var(--panel); }
.span.call { fill: var(--call); } .span.handler { fill: var(--handler); }
.span.fail { fill: var(--failed); } .span.unknown { fill: var(--unknown); }
.span.witness { fill: var(--accent); stroke: var(--accent); }
svg .label.witness { fill: var(--accent); font-weight: 600; }
""".strip()
)
"""The simulator's page template. Operations have the CSS class `span`, plus `witness` in a violation."""


def headline(
    title: str, verdict: str, *, bad: bool, message: str = "", facts: Iterable[str], command: str = ""
) -> Markup:
    """Return a page's header, with the verdict and the command that reproduces it."""
    return element(
        "header",
        element("p", title, class_="soft"),
        element("h1", verdict),
        element("p", message) if message else "",
        element("p", " · ".join(facts), class_="soft"),
        element("pre", command) if command else "",
        class_="bad" if bad else None,
    )


def fault_list(faults: Iterable[tuple[str, float, float | None, str]]) -> Markup:
    """Return the HTML section that lists `faults`, each given as (name, start, end, description)."""
    listed = []
    for name, start_s, end_s, what in faults:
        lasted = f", for {end_s - start_s:.3f} s" if end_s is not None and end_s > start_s else ""
        listed.append(element("li", element("b", name), f" at {start_s:.3f} s{lasted}: {what}"))
    return element(
        "section",
        element("h2", "Faults"),
        element("ol", listed, class_="faults") if listed else element("p", "There were none."),
    )
