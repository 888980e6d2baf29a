"""The admin query that reports on the nodes' replicas of eventual and causal maps.

The query needs no engine, so it also works during a network partition.
"""

from collections.abc import Mapping
from typing import Any, Literal

import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.maps import MapSummary, maps
from coterie._ops.admin.registry import query
from coterie._ops.admin.text import counted, listed, span

from .edge.settings import EdgeSettings
from .merged.access.maps import MergedMap
from .merged.block import ReplicationBlock
from .merged.inspection import ReplicaReport
from .merged.peers.messenger import Counters

_IN_FLIGHT_S = 2.0
"""Undelivered changes younger than this are considered in flight, and are not reported as a problem."""


class MapCopy(msgspec.Struct, frozen=True):
    """One node's replica of a map. Causal maps are replicated together, and share all figures but `keys`."""

    node: str
    keys: int | None
    """The number of keys, or None until the node has counted them."""
    behind: int
    """The number of Log records that another node has read and this node has not."""
    undelivered: int
    """The number of changes that this node has and the engine lacks."""
    waiting_s: float
    """How long this node has been unable to deliver any change to the engine."""


class MapHealth(MapSummary, frozen=True, kw_only=True):
    """A map and the replicas that responded. A strong map has no replicas.

    Each figure is the maximum over the replicas.
    """

    copies: list[MapCopy] = msgspec.field(default_factory=list)
    keys: int | None = None
    conflicts: int | None = None
    """How many keys hold concurrent values of a `Register` or a `MultiValue`."""
    undelivered: int = 0
    waiting_s: float = 0


class ReplicaNode(msgspec.Struct, frozen=True):
    """A node that holds replicas. A node that is `cut off` from the engine keeps working, and uses gossip."""

    name: str
    state: Literal["up", "cut off", "unreachable"]
    problem: str = ""
    """Why the node cannot read changes from the engine or deliver changes to it."""
    refusal: str = ""
    """Why the node does not accept changes."""
    disk_bytes: int | None = None
    counters: Counters | None = None


class Replication(msgspec.Struct, frozen=True):
    """All maps and the nodes that replicate them. `summary` and `detail` describe the overall state."""

    healthy: bool
    summary: str
    detail: str
    maps: list[MapHealth]
    nodes: list[ReplicaNode]


@query("maps copies")
async def replication(runtime: Runtime, *, count: bool = True) -> Replication:
    """Return all maps, and whether the engine has their changes. With `count`, nodes count their keys."""
    summaries = await maps(runtime)
    declared = runtime.app.declared(MergedMap)
    is_edge = bool(runtime.config.of(EdgeSettings).edge)
    if is_edge or not declared:
        strong = [_health(each, None, {}) for each in summaries if each.name not in declared]
        summary = "This app has no eventual or causal map."
        if is_edge:
            summary = "An edge node cannot see the replicas; run this in the centre."
        return Replication(healthy=True, summary=summary, detail="", maps=strong, nodes=[])
    reports = await runtime.block(ReplicationBlock).reports(with_census=count)
    healths = [_health(each, declared.get(each.name), reports) for each in summaries]
    nodes = [_node(name, report) for name, report in reports.items()]
    trouble = _worst_problem(healths, nodes)
    if trouble:
        return Replication(False, *trouble, healths, nodes)
    if any(copy.behind or copy.undelivered for each in healths for copy in each.copies):
        return Replication(
            True, "All copies are up to date.", "The latest changes are on their way.", healths, nodes
        )
    return Replication(True, "All copies agree with the engine.", "", healths, nodes)


def _node(name: str, report: ReplicaReport | None) -> ReplicaNode:
    if report is None:
        return ReplicaNode(name, "unreachable")
    problem = max(each.problem for each in report.logs.values())
    state: Literal["up", "cut off"] = "cut off" if report.is_cut_off else "up"
    return ReplicaNode(name, state, problem, report.disk_problem, report.disk_bytes, report.counters)


def _health(
    summary: MapSummary, mapping: MergedMap[Any] | None, reports: Mapping[str, ReplicaReport | None]
) -> MapHealth:
    if mapping is None:
        return MapHealth(**msgspec.structs.asdict(summary))
    having = {node: each for node, each in reports.items() if each and mapping._log in each.logs}
    newest = max((each.logs[mapping._log].records for each in having.values()), default=0)
    copies = []
    for node, report in having.items():
        log = report.logs[mapping._log]
        keys = report.census.keys.get(mapping.name, 0) if report.census else None
        copies.append(MapCopy(node, keys, newest - log.records, log.undelivered, log.waiting_s))
    counts = [each.census for each in having.values() if each.census]
    return MapHealth(
        **msgspec.structs.asdict(summary),
        copies=copies,
        keys=max((each.keys.get(mapping.name, 0) for each in counts), default=None),
        conflicts=max((each.conflicts.get(mapping.name, 0) for each in counts), default=None),
        undelivered=max((each.undelivered for each in copies), default=0),
        waiting_s=max((each.waiting_s for each in copies), default=0),
    )


def _worst_problem(healths: list[MapHealth], nodes: list[ReplicaNode]) -> tuple[str, str] | None:
    if all(each.state == "unreachable" for each in nodes):
        return (
            "No node responded.",
            "The engine has the eventual and causal maps, but only a node can show them.",
        )
    refusing = [each for each in nodes if each.refusal]
    if refusing:
        return f"{refusing[0].name} does not accept changes.", f"The reason: {refusing[0].refusal}."
    silent = [each.name for each in nodes if each.state == "unreachable"]
    if silent:
        return f"{listed(silent)} cannot be reached.", "Changes that wait there are not counted here."
    cut = [each.name for each in nodes if each.state == "cut off"]
    if cut:
        detail = "Writes still work, and spread by gossip. Keep the disks until the engine has them."
        return f"{listed(cut)} cannot reach the engine.", detail
    waiting_s, name, node, count = max(
        ((c.waiting_s, m.name, c.node, c.undelivered) for m in healths for c in m.copies),
        default=(0, "", "", 0),
    )
    if waiting_s >= _IN_FLIGHT_S:
        return (
            f"{node} has waited {span(waiting_s)} for the engine.",
            f"It holds {counted(count, 'change')} of {name}.",
        )
    return None
