"""The replicas of eventual and causal maps. These queries need no engine, so they work in a partition."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from ...errors import CoterieError, InvalidArgument, NotFound, Outcome, Unavailable
from ...kernel import Runtime
from ...kernel.questions import TIMEOUT_S
from ...kernel.tenancy import tenant_prefix
from ...ports.store import validate_prefix
from ...state.crdt import EMPTY, Entries, VersionVector, conflicts, is_absent, render
from ...state.merged.block import ReplicationBlock
from ...state.merged.inspection import ReplicaReport, missing
from ...state.merged.maps import MergedMap
from ...state.merged.messenger import Counters
from ...state.merged.quarantine import explanation
from ...state.merged.roster import Replica, ReplicaState
from ...state.merged.table import decode_rows
from .maps import MapSummary, find_any_map, maps
from .registry import action, query
from .text import counted, listed, span
from .values import Limit, for_tenant, shown

__all__ = [
    "ComparedKey",
    "Comparison",
    "MapHealth",
    "Replication",
    "compare_replicas",
    "forget_replica",
    "replication",
    "survey",
]

_IN_FLIGHT_S = 2.0
"""Changes younger than this are on their way, and nothing to report."""
_PAGE = 500
_MAX_PAGES = 10


class MapReplica(msgspec.Struct, frozen=True):
    """One node's copy of a map. If the node does not answer, the figures are what its peers know, or None."""

    node: str
    partitions: int
    keys: int | None
    behind: int | None
    """How many changes it lacks. Causal maps are replicated together, and share this figure."""
    lag_s: float
    """At least how old the oldest of them is."""
    hints: int
    """How many changes it keeps for other nodes."""


class MapHealth(MapSummary, frozen=True, kw_only=True):
    """A map with its replicas; a strong one has none. `keys` and `conflicts` are None until counted."""

    copies: list[MapReplica] = msgspec.field(default_factory=list)
    wanted: int = 0
    """How many replicas each key should have."""
    available: int = 0
    """How many of them answer, for the key that has the fewest."""
    keys: int | None = None
    conflicts: int | None = None
    """How many keys hold concurrent values of a `Register` or a `MultiValue`."""
    behind: int | None = None
    """This and `lag_s` are those of the slowest replica that has not been stopped."""
    lag_s: float = 0
    hints: int = 0


class ReplicaNode(msgspec.Struct, frozen=True):
    """A node that keeps replicas. One that is `stopped` handed off all its writes before."""

    name: str
    state: Literal["up", "unreachable", "stopped"]
    silent_s: float
    """For how long no peer has heard from it, unless it is up."""
    cannot_reach: list[str]
    refusal: str
    """Why it does not accept changes."""
    disk_bytes: int | None
    lost_engine: bool = False
    """Whether it runs without a lease in the engine. Its strong maps most likely refuse all operations."""
    counters: Counters | None = None
    """Since its start: bytes sent and received, refused sessions, repairs and so on."""
    quarantined: bool = False


class Replication(msgspec.Struct, frozen=True):
    """All maps and the nodes that replicate them. The two sentences sum them up."""

    healthy: bool
    summary: str
    detail: str
    maps: list[MapHealth]
    nodes: list[ReplicaNode]


class ReplicaValue(msgspec.Struct, frozen=True):
    """A key on one node. `value` is JSON, or None if it is withheld. Equal states have the same `variant`."""

    absent: bool
    value: str | None
    concurrent: list[str]
    """The values that are in conflict, as JSON."""
    variant: int


class ComparedKey(msgspec.Struct, frozen=True):
    """A key on each node that answers and owns it, or holds a hint for it."""

    key: str
    values: dict[str, ReplicaValue]
    differs: bool
    conflict: bool


class Comparison(msgspec.Struct, frozen=True):
    """A page of keys, which may be empty. Unless `after` is empty, it continues there."""

    nodes: list[str]
    silent: list[str]
    keys: list[ComparedKey]
    after: str


@dataclass(frozen=True)
class Survey:
    """All replicas on the roster, and the reports of those that answer."""

    block: ReplicationBlock
    records: list[Replica]
    reports: dict[str, ReplicaReport]

    @property
    def silent(self) -> list[str]:
        """The nodes that do not answer, and may hold writes that no other node has."""
        running = (each.name for each in self.records if each.state < ReplicaState.STOPPED)
        return [name for name in running if name not in self.reports]

    def nodes(self) -> Iterator[ReplicaNode]:
        """Yield each node, as it and its peers see it."""
        for name in (each.name for each in self.records):
            links = [each.peers[name] for each in self.reports.values() if name in each.peers]
            if (own := self.reports.get(name)) is None:
                silent_s = min((each.silent_s for each in links), default=0)
                yield ReplicaNode(
                    name, "unreachable" if name in self.silent else "stopped", silent_s, [], "", None
                )
            else:
                cut = sorted(
                    peer for peer, link in own.peers.items() if link.failing and peer in self.reports
                )
                refusal = own.disk_problem or max((e.problem for e in links if not e.failing), default="")
                held = explanation(self.block.roster, name)
                yield ReplicaNode(
                    name,
                    "up",
                    0,
                    cut,
                    held or refusal,
                    own.disk_bytes,
                    not own.has_lease,
                    own.counters,
                    bool(held),
                )

    def holders(self, log: str) -> list[str]:
        """Return the nodes that should have a log, including lost ones that nobody has replaced."""
        if "#" in log:
            return list(self.block.roster.owners(log))
        return [
            each.name for each in self.records if each.declares(log) and each.state < ReplicaState.STOPPED
        ]

    def health(self, summary: MapSummary) -> MapHealth:
        """Return how the replicas of a map are doing."""
        if (mapping := self.block.maps.get(summary.name)) is None:
            return MapHealth(**msgspec.structs.asdict(summary))
        holders, newest = {log: self.holders(log) for log in mapping.logs}, dict[str, VersionVector]()
        for log, report in itertools.product(mapping.logs, self.reports.values()):
            newest.setdefault(log, VersionVector()).join(report.logs[log].seen if log in report.logs else {})
        copies = [
            self._copy(mapping, each.name, [log for log in holders if each.name in holders[log]], newest)
            for each in self.records
            if mapping.name in each.maps and each.state < ReplicaState.STOPPED
        ]
        counts = [report.census for report in self.reports.values() if report.census]
        complete = bool(counts) and len(counts) == len(self.reports)
        return MapHealth(
            **msgspec.structs.asdict(summary),
            copies=copies,
            wanted=mapping.replicas or len(copies),
            available=min(len(self.reports.keys() & names) for names in holders.values()),
            keys=_total(mapping, *(each.keys for each in counts)) if complete else None,
            conflicts=_total(mapping, *(each.conflicts for each in counts)) if complete else None,
            behind=max((each.behind for each in copies if each.behind is not None), default=None),
            lag_s=max((each.lag_s for each in copies), default=0),
            hints=sum(each.hints for each in copies),
        )

    def _copy(
        self, mapping: MergedMap[Any], node: str, owned: list[str], newest: Mapping[str, VersionVector]
    ) -> MapReplica:
        own, lacks, lag_s = self.reports.get(node), list[int | None](), 0.0
        for log in owned:
            logs = (each.logs[log] for each in self.reports.values() if log in each.logs)
            backlogs = [each.backlogs[node] for each in logs if node in each.backlogs]
            if own is not None and log in own.logs:
                lacks.append(missing(own.logs[log].seen, newest[log]))
            else:
                lacks.append(max((each.changes for each in backlogs), default=None))
            if lacks[-1]:
                lag_s = max([lag_s, *(each.lag_s for each in backlogs)])
        behind = None if None in lacks else sum(filter(None, lacks))
        kept = [own.logs[log] for log in mapping.logs if log in own.logs and log not in owned] if own else []
        hints = sum(
            max((each.changes for each in log.backlogs.values()), default=missing({}, log.seen))
            for log in kept
        )
        keys = _total(mapping, own.census.keys) if own and own.census else None
        return MapReplica(node, len(owned), keys, behind, lag_s, hints)


def _total(mapping: MergedMap[Any], *counts: dict[str, dict[str, int]]) -> int:
    """Add up the logs of a map. For each, take the node that has counted the most."""
    return sum(max(each.get(log, {}).get(mapping.name, 0) for each in counts) for log in mapping.logs)


def _block(runtime: Runtime) -> ReplicationBlock:
    if reason := _why_no_replicas(runtime):
        raise NotFound(reason)
    return runtime.block(ReplicationBlock)


def _why_no_replicas(runtime: Runtime) -> str:
    if runtime.config.edge:
        return "an edge node does not see the replicas; ask in the centre"
    return "" if runtime.app.declared(MergedMap) else "this app has no eventual or causal map"


async def _ask(
    block: ReplicationBlock, nodes: list[Replica], question: str, body: object, tp: Any
) -> dict[str, Any]:
    """Return the answers of those `nodes` that give one."""

    async def one(node: Replica) -> Any:
        with suppress(CoterieError):
            return await block.messenger.ask(node, question, body, tp, TIMEOUT_S.get())

    running = [each for each in nodes if each.state < ReplicaState.STOPPED]
    answers = zip(running, await asyncio.gather(*map(one, running)), strict=True)
    return {node.name: answer for node, answer in answers if answer is not None}


async def survey(runtime: Runtime, *, count: bool = False) -> Survey:
    """Ask all replicas, including those that have lost their lease. Raises `NotFound` without such maps."""
    block = _block(runtime)
    records = await block.replicas()
    return Survey(block, records, await _ask(block, records, "report", count, ReplicaReport))


@query("maps list")
async def replication(runtime: Runtime, *, count: bool = True) -> Replication:
    """Return all maps, and how far their replicas agree. With `count`, nodes count keys and conflicts."""
    summaries = await maps(runtime)
    if reason := _why_no_replicas(runtime):
        strong = [
            MapHealth(**msgspec.structs.asdict(each)) for each in summaries if each.consistency == "strong"
        ]
        return Replication(healthy=True, summary=f"{reason.capitalize()}.", detail="", maps=strong, nodes=[])
    found = await survey(runtime, count=count)
    healths, nodes = list(map(found.health, summaries)), list(found.nodes())
    trouble = _trouble(healths, nodes)
    moving = any(each.behind for each in healths)
    fine = (
        ("All replicas keep up.", "The latest changes are on their way.")
        if moving
        else ("All replicas agree.", "")
    )
    return Replication(trouble is None, *(trouble or fine), healths, nodes)


def _trouble(healths: list[MapHealth], nodes: list[ReplicaNode]) -> tuple[str, str] | None:
    if not any(each.state == "up" for each in nodes):
        return "No replica answers.", "Eventual and causal maps are on the disks of the nodes. Start a node."
    if refusing := [each for each in nodes if each.refusal]:
        return f"{refusing[0].name} does not accept changes.", f"The reason: {refusing[0].refusal}."
    if silent := [each.name for each in nodes if each.state == "unreachable"]:
        detail = "New writes there are not counted here. They merge once the link is back."
        return f"{listed(silent)} cannot be reached.", detail
    if (cut := max(nodes, key=lambda each: len(each.cannot_reach))).cannot_reach:
        detail = "Both sides keep accepting writes. They merge once the link is back."
        return f"{cut.name} cannot reach {listed(cut.cannot_reach)}.", detail
    lag_s, name, node, behind = max(
        ((c.lag_s, m.name, c.node, c.behind or 0) for m in healths for c in m.copies), default=(0, "", "", 0)
    )
    if lag_s >= _IN_FLIGHT_S:
        return f"{node} is {span(lag_s)} behind.", f"It lacks {counted(behind, 'change')} of {name}."
    return None


@query("maps compare", data=True)
async def compare_replicas(
    runtime: Runtime,
    name: str,
    key: str = "",
    *,
    prefix: str = "",
    only: Literal["", "different", "conflicts"] = "",
    after: str = "",
    limit: Limit = 50,
    tenant: str | None = None,
) -> Comparison:
    """Return what each replica holds for `key`, or for the keys with `prefix`. It repairs nothing."""
    mapping = find_any_map(runtime, name)
    if not isinstance(mapping, MergedMap):
        raise InvalidArgument(
            f"{name} is a strong map, so all nodes read the same", hint="use `coterie map scan`"
        )
    validate_prefix(key + prefix + after)
    with for_tenant(tenant):
        base = f"{name}/{tenant_prefix(mapping) if mapping.per_tenant else ''}"
    block, keys, last = _block(runtime), list[ComparedKey](), after and base + after
    wanted = [e for e in await block.replicas() if name in e.maps and e.state < ReplicaState.STOPPED]
    nodes = wanted
    for _ in range(_MAX_PAGES):
        body = (mapping.logs, base + (key or prefix), last, 1 if key else _PAGE if only else limit)
        pages = await _ask(block, nodes, "rows", body, tuple[bytes, bool])
        if not (nodes := [each for each in nodes if each.name in pages]):
            raise Unavailable(
                f"no replica of {name} answers", hint="start a node", outcome=Outcome.NOT_APPLIED
            )
        rows = {node: dict(decode_rows(chunk)) if chunk else {} for node, (chunk, _) in pages.items()}
        # Beyond the end of the shortest page, a key that a node did not send may still be there.
        last = "" if key else min((max(rows[node]) for node, (_, more) in pages.items() if more), default="")
        for stored in (
            [base + key]
            if key
            else sorted({k for each in rows.values() for k in each if not last or k <= last})
        ):
            owners = block.roster.owners(mapping.log_name(stored))
            held = {n: each.get(stored, EMPTY) for n, each in rows.items() if n in owners or stored in each}
            differs, conflict = len(set(held.values())) > 1, any(map(conflicts, set(held.values())))
            if {
                "": key or not all(map(is_absent, held.values())),
                "different": differs,
                "conflicts": conflict,
            }[only]:
                keys.append(
                    ComparedKey(stored[len(base) :], _values(runtime, mapping, held), differs, conflict)
                )
        if len(keys) >= limit or not last:
            break
    silent = [each.name for each in wanted if each not in nodes]
    after = keys[limit - 1].key if len(keys) > limit else last[len(base) :]
    return Comparison([each.name for each in nodes], silent, keys[:limit], after)


def _values(runtime: Runtime, mapping: MergedMap[Any], held: dict[str, Entries]) -> dict[str, ReplicaValue]:
    def text(entries: Entries) -> str | None:
        return shown(
            runtime, msgspec.json.encode(render(entries)).decode(), encrypted=mapping.encrypt is not None
        )

    def value(entries: Entries, variant: int) -> ReplicaValue:
        fields = (Entries.of(same) for _, same in itertools.groupby(entries, lambda entry: entry[0]))
        rivals = (text(Entries.of([entry])) for field in fields if conflicts(field) for entry in field)
        return ReplicaValue(is_absent(entries), text(entries), sorted(set(filter(None, rivals))), variant)

    states = list(held.values())
    most_common_first = sorted(dict.fromkeys(states), key=states.count, reverse=True)
    values = {entries: value(entries, variant) for variant, entries in enumerate(most_common_first)}
    return {node: values[entries] for node, entries in held.items()}


@action(
    "maps accept",
    title="Accept the writes of {node}?",
    consequence="They may undo removals, or resets of counters, that were made while it was away. Its log "
    "names the affected keys.",
    done="The writes of {node} are being merged.",
    json=lambda given: {"accepted": given.node},
)
async def accept_replica(runtime: Runtime, node: str) -> None:
    """Merge the writes of NODE, which is quarantined.

    A forgotten node is quarantined if it returns with writes that may undo removals whose tombstones are
    gone. Its log names the keys, and `coterie maps compare` shows both values.

    Examples:
        coterie maps accept shop.py shop-3
    """
    await _block(runtime).accept(node)


@action(
    "maps forget",
    title="Forget {node}?",
    consequence="The other nodes stop keeping changes for it, and rebuild its partitions. Writes that only "
    "it has are lost unless it returns with its disk.",
    done="The other nodes no longer wait for {node}.",
    json=lambda given: {"forgotten": given.node},
)
async def forget_replica(runtime: Runtime, node: str) -> None:
    """Stop waiting for NODE, which is gone for good.

    The other nodes drop the history and the tombstones that they kept for it, and rebuild its partitions. If
    it returns after all, its writes are merged, unless they may undo removals: see `coterie maps accept`.

    Examples:
        coterie maps forget shop.py shop-3
    """
    await _block(runtime).forget(node)
