"""Draws a simulation as a space-time diagram, on one self-contained HTML page with light and dark themes.

    result = run_forked(scenario, UniverseRequest(seed=7, record=200_000))
    Path("universe.html").write_text(render(result, title="universe 7"))

The page shows an overview of the whole universe to scale, and below it a detail view. The detail view has
hosts side by side and time running downwards. It shows messages as arrows, faults as bars, and operations
with their results, and highlights the operations that demonstrate a broken promise.

Start with `scene`, which turns the recorded events into the elements that are drawn. `focus` selects those
for the detail view, `overview` and `detail` draw them as SVG, and `page` assembles the HTML.
"""

from .page import render

__all__ = ["render"]
