"""Edge nodes: which are connected, when the others were last seen, and what they have sent."""

from __future__ import annotations

import asyncio

from .registry import EDGES, EdgeRecord, Registry
from coterie._core.kernel import Runtime
from coterie._core.kernel.executions import OUTAGES
from coterie._core.kernel.questions import TIMEOUT_S
from coterie._core.gateway.admin.registry import query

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
    records, answers = await asyncio.gather(_stored(runtime), EDGES.ask_all(runtime, None))
    for connected in answers.answered.values():
        records += connected
    latest = {(each.name, each.principal): each for each in sorted(records, key=lambda each: each.seen_at)}
    return [latest[key] for key in sorted(latest)]


async def _stored(runtime: Runtime) -> list[EdgeRecord]:
    try:
        async with asyncio.timeout(TIMEOUT_S.get()):
            return await Registry(runtime).records()
    except (*OUTAGES, TimeoutError):
        return []
