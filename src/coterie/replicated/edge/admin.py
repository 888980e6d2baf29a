"""Edge nodes: which are connected, when the others were last seen, and what they have sent."""

from __future__ import annotations

from coterie.errors import Unsupported
from coterie.lowlevel import Runtime, query

from .registry import EdgeRecord, known_edges
from .settings import EdgeSettings

__all__ = ["edges"]


@query("maps edges")
async def edges(runtime: Runtime) -> list[EdgeRecord]:
    """List the edge nodes that were seen in the last 90 days. Run it in the centre.

    Bytes are those of each edge's latest connection, after compression. While the engine does not answer,
    only the connected edges are listed.

    Examples:
        coterie maps edges plant.py
        coterie maps edges plant.py --json
    """
    if runtime.config.of(EdgeSettings).edge:
        raise Unsupported("an edge node does not know the other edges", hint="run this in the centre")
    return await known_edges(runtime)
