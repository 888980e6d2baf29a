"""Edge nodes: which are connected, when the others were last seen, and what they have sent."""

from __future__ import annotations

from ..edge.registry import EdgeRecord, Registry
from ..runtime import Runtime
from .cluster import ask_all
from .registry import query

__all__ = ["edges"]


@query("edges")
async def edges(runtime: Runtime) -> list[EdgeRecord]:
    """Return the edges that were seen in the last 90 days, by name."""
    records = await Registry(runtime).records()
    for connected in (await ask_all(runtime, "edges", list[EdgeRecord])).answered.values():
        records += connected
    latest = {(each.name, each.principal): each for each in sorted(records, key=lambda each: each.seen_at)}
    return [latest[key] for key in sorted(latest)]
