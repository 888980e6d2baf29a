"""The admin query that lists edge nodes, with their connection state and traffic."""

from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.registry import query
from coterie.errors import Unsupported

from .centre.registry import EdgeRecord, known_edges
from .settings import EdgeSettings


@query("maps edges")
async def edges(runtime: Runtime) -> list[EdgeRecord]:
    """List the edge nodes that were seen in the last 90 days. Run this in the centre.

    Byte counts are for each edge's latest connection, after compression. While the engine is unreachable,
    only the connected edges are listed.

    Examples:
        coterie maps edges plant.py
        coterie maps edges plant.py --json
    """
    if runtime.config.of(EdgeSettings).edge:
        raise Unsupported("an edge node cannot list the other edges", hint="run this in the centre")
    return await known_edges(runtime)
