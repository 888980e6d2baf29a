"""Admin queries on a cluster's nodes: their addresses, whether they respond, and their locks."""

import asyncio
from collections import defaultdict
from contextlib import suppress

import msgspec

from coterie._core.cluster.members import members_of
from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.errors import CoterieError
from coterie._core.kernel.runtime import Runtime
from coterie._core.locks.inspection import scan_queues
from coterie._core.node.status import node_statuses

from ..reports.deaths import MissingNode
from ..reports.health import HEALTH, missing_nodes
from .registry import query
from .text import span

_COPIED = ("name", "zone", "started", "version", "host", "pid", "address", "http")


class Held(msgspec.Struct, frozen=True):
    """A lock, a semaphore or an election that a node holds under its lease."""

    kind: str
    name: str


class NodeSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the cluster, or a dead one. `started` is in seconds since 1970."""

    name: str
    zone: str
    state: str
    """A `MemberState`, or `dead`."""
    started: float
    version: str
    host: str
    pid: int
    address: str
    http: str
    answers: bool
    error: str
    """Why the node does not respond."""
    reasons: tuple[str, ...]
    """Why the node is not ready."""
    calls: int
    pending: int
    suspected_by: list[str]
    leases: list[Held]
    """The first 100 locks that the node holds. Empty if the Store does not respond."""


@query("status")
async def nodes(runtime: Runtime) -> list[NodeSummary]:
    """Return all members, and the dead nodes that have not been replaced.

    Timeouts keep a hanging node or Store from delaying the result for long.
    """
    statuses, held, reports = await asyncio.gather(
        node_statuses(runtime), _held(runtime), HEALTH.ask_all(runtime, 0.0)
    )
    suspecting = defaultdict(list)
    for status in statuses:
        if status.facts is not None and status.facts.detection is not None:
            for suspect in status.facts.detection.suspects:
                suspecting[suspect].append(status.member.name)
    members = [
        NodeSummary(
            **{name: getattr(each.member, name) for name in _COPIED},
            state=each.member.state,
            answers=each.facts is not None,
            error=each.error,
            reasons=each.facts.reasons if each.facts else (),
            calls=each.facts.calls if each.facts else 0,
            pending=each.facts.pending if each.facts else 0,
            suspected_by=suspecting[each.member.id],
            leases=held[each.member.name][:100],
        )
        for each in statuses
    ]
    # A member that has just left may still be among the statuses.
    known = [*members_of(runtime), *(each.member for each in statuses)]
    return members + [_dead(each) for each in missing_nodes(reports.answered.values(), known)]


def _dead(node: MissingNode) -> NodeSummary:
    return NodeSummary(
        **{name: getattr(node.member, name) for name in _COPIED},
        state="dead",
        answers=False,
        error=f"It died or lost its lease {span(node.ago_s)} ago, and no node has replaced it.",
        reasons=(),
        calls=0,
        pending=0,
        suspected_by=[],
        leases=[],
    )


async def _held(runtime: Runtime) -> defaultdict[str, list[Held]]:
    """Return the held locks, keyed by the name of the holding node."""
    held = defaultdict(list)
    store = runtime.ports.store
    with suppress(CoterieError, TimeoutError):
        async with asyncio.timeout(TIMEOUT_S.get()):
            for queue in await scan_queues(store, runtime.app.name):
                for holder in queue.holders:
                    held[holder.request.node].append(Held(queue.kind, queue.name))
    return held
