"""Space-time diagrams of universes: one self-contained page of HTML and SVG, light or dark.

    result = run_forked(scenario, Request(seed=7, record=200_000))
    Path("universe.html").write_text(render(result, title="universe 7"))

The page shows the whole universe to scale, and below it a close look: hosts side by side, time downwards,
messages as arrows, faults as bars, operations with their results, and the witness of a broken promise marked.
"""

from .page import render

__all__ = ["render"]
