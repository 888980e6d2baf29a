"""`Inspector`: what a replica tells operators. It does nothing until somebody asks."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from ...errors import Overloaded, Unavailable
from ...kernel import Runtime
from ...kernel.membership import MembershipBlock
from ...kernel.telemetry import Family
from ...kernel.telemetry.metrics import counter, counters, gauge, gauges
from ...ports.background import Background
from ..crdt import VersionVector, conflicts, is_absent, unpack
from .contacts import Contacts
from .history import Numbers
from .log import ReplicaLog
from .messenger import Counters
from .peers import Peer
from .roster import ReplicaState
from .storage import Storage, family_of
from .sync import Synchronizer
from .table import encode_rows

__all__ = ["Backlog", "Census", "Inspector", "LogReport", "PeerReport", "ReplicaReport", "missing"]

_SLICE = 500
_CENSUS_WAIT_S = 0.2
_CENSUS_REST = 20
"""A long count rests this many times as long as it took, so an open console costs 5% of a core at most."""
_MAX_SNAPSHOTS = 4
_SNAPSHOT_IDLE_S = 30.0


class Backlog(msgspec.Struct, frozen=True):
    """How many of this node's changes a peer has not confirmed, and at least how old the oldest is."""

    changes: int
    lag_s: float


class LogReport(msgspec.Struct, frozen=True):
    """One log. `backlogs` has those of its other owners that have reported since this node started."""

    seen: Numbers
    owner: bool
    backlogs: dict[str, Backlog]


class PeerReport(msgspec.Struct, frozen=True):
    """The link to a peer. `silent_s` counts from its last answer, or from this node's start."""

    failing: bool
    silent_s: float
    problem: str


class Census(msgspec.Struct, frozen=True):
    """By log and map, how many keys have a value, and how many hold concurrent values."""

    keys: dict[str, dict[str, int]]
    conflicts: dict[str, dict[str, int]]


class ReplicaReport(msgspec.Struct, frozen=True):
    """One node's account. `census` is None unless it was asked for and a count has finished."""

    logs: dict[str, LogReport]
    peers: dict[str, PeerReport]
    disk_bytes: int
    disk_problem: str
    census: Census | None
    counters: Counters
    has_lease: bool


def missing(seen: Mapping[int, int], wanted: Mapping[int, int]) -> int:
    """Return how many changes the version vector `wanted` covers and `seen` does not."""
    return sum(max(0, number - seen.get(writer, 0)) for writer, number in wanted.items())


class Inspector:
    """Answers `admin.replicas` and backups, and provides the metrics."""

    def __init__(
        self,
        runtime: Runtime,
        contacts: Contacts,
        storage: Storage,
        sync: Synchronizer,
        background: Background,
    ) -> None:
        messenger = contacts.messenger
        self._clock = runtime.ports.clock
        self._started = self._clock.time()
        self._storage, self._sync, self._roster = storage, sync, contacts.roster
        self._counters, self._background = messenger.counters, background
        self._membership = runtime.block(MembershipBlock).membership
        self._census: Census | None = None
        self._counted = self._rest_until = 0.0
        self._counting: asyncio.Task[None] | None = None
        self._snapshots: dict[str, tuple[Iterator[bytes], VersionVector, asyncio.TimerHandle]] = {}
        messenger.serve("report", bool, self._report)
        messenger.serve("rows", tuple[list[str], str, str, int], self._rows)
        messenger.serve("snapshot", tuple[str, str], self._snapshot)

    async def _report(self, with_census: bool) -> ReplicaReport:
        if (
            with_census
            and self._counted != self._sync.digest()
            and self._clock.monotonic() >= self._rest_until
        ):
            if self._counting is None or self._counting.done():
                self._counting = self._background.run("counting keys", self._count)
            await asyncio.wait([self._counting], timeout=_CENSUS_WAIT_S)
        now, journal = self._clock.time(), self._storage.journal
        types = {
            node: f"it declares {name} with another type: {why}"
            for (node, name), why in self._roster.mismatches.items()
        }
        peers = {
            name: PeerReport(
                peer.failures > 0, now - (peer.contact_at or self._started), types.get(name, peer.problem)
            )
            for name, peer in self._sync.peers.items()
        }
        census = self._census if with_census else None
        return ReplicaReport(
            self._logs(),
            peers,
            self._disk_bytes(),
            journal.problem,
            census,
            self._counters,
            self._membership.joined,
        )

    def _disk_bytes(self) -> int:
        try:
            return sum(file.stat().st_size for file in self._storage.directory.iterdir())
        except OSError:  # A checkpoint has just deleted a file.
            return self._storage.journal.size

    def _logs(self) -> dict[str, LogReport]:
        reports = {}
        for name, log in self._storage.logs.items():
            owners = self._roster.owners(name)
            # A node that is away owns nothing, but it will want a map that is on every node.
            peers = [peer for each, peer in self._sync.peers.items() if each in owners or "#" not in name]
            backlogs = {peer.record.name: found for peer in peers if (found := self._backlog(log, peer))}
            reports[name] = LogReport(log.seen, self._roster.me in owners, backlogs)
        return reports

    def _backlog(self, log: ReplicaLog, peer: Peer) -> Backlog | None:
        if (seen := peer.vector(log.name)) is None:
            return None
        retained = seen.copy()
        retained.join(log.floor)
        oldest = next(log.changes_since(retained) or iter(()), None)
        lag_s = 0.0 if oldest is None else max(0.0, self._storage.now() - oldest.time_ms / 1000)
        return Backlog(missing(seen, log.seen), lag_s)

    async def _count(self) -> None:
        census, digest, began = Census({}, {}), self._sync.digest(), self._clock.monotonic()
        for name, log in list(self._storage.logs.items()):
            keys, torn = Counter[str](), Counter[str]()
            for number, (key, packed) in enumerate(log.table.items(), 1):
                entries, mapping = unpack(packed), key.partition("/")[0]
                keys[mapping] += not is_absent(entries)
                torn[mapping] += conflicts(entries) > 0
                if number % _SLICE == 0 or len(entries) > _SLICE:
                    await asyncio.sleep(0)
            census.keys[name], census.conflicts[name] = keys, torn
            await asyncio.sleep(0)
        self._census, self._counted = census, digest
        if (took_s := self._clock.monotonic() - began) > _CENSUS_WAIT_S / 2:
            self._rest_until = began + _CENSUS_REST * took_s

    async def _rows(self, request: tuple[list[str], str, str, int]) -> tuple[bytes, bool]:
        """Return a chunk of this node's own keys, whether or not it has caught up, and if more follow."""
        logs, prefix, after, limit = request
        rows = heapq.merge(*(self._sync.log(name).table.items(prefix, after) for name in logs))
        return next(encode_rows(itertools.islice(rows, limit)), b""), next(rows, None) is not None

    async def _snapshot(self, request: tuple[str, str]) -> tuple[bytes, Numbers]:
        """Return the next chunk of a snapshot, or at its end the version vector. A log's name begins one."""
        token, name = request
        if name:
            if len(self._snapshots) >= _MAX_SNAPSHOTS:
                raise Overloaded("too many backups are running", hint="try again in a minute")
            table, seen = self._sync.log(name).snapshot()
            chunks = encode_rows(table.items())
        elif token in self._snapshots:
            chunks, seen, expiry = self._snapshots.pop(token)
            expiry.cancel()
        else:
            raise Unavailable("the snapshot has expired, or the node has restarted", hint="try again")
        if (chunk := next(chunks, None)) is None:
            return b"", seen
        expiry = asyncio.get_running_loop().call_later(_SNAPSHOT_IDLE_S, self._snapshots.pop, token, None)
        self._snapshots[token] = chunks, seen, expiry
        return chunk, {}

    def _unreachable(self) -> list[str]:
        peers = self._sync.peers.items()
        return [name for name, peer in peers if peer.failures and peer.record.state < ReplicaState.STOPPED]

    def status(self) -> Mapping[str, Any]:
        """Return the facts for `coterie status`."""
        facts: dict[str, Any] = {"keys": sum(len(log.table) for log in self._storage.logs.values())}
        cut = ", ".join(self._unreachable())
        warning = self._storage.journal.problem or (cut and f"it cannot reach {cut}; see `coterie maps`")
        return facts | {"warning": warning} if warning else facts

    def collect(self) -> Iterator[Family]:
        """Yield the metrics. They take time for each log and peer, but not for each key."""
        keys, behind, hints = (Counter[tuple[str, ...]]() for _ in range(3))
        lag: dict[tuple[str, ...], float] = {}
        storage, events = self._storage, msgspec.structs.asdict(self._counters)
        for name, report in self._logs().items():
            label, owners = (family_of(name),), self._roster.owners(name)
            owed = [backlog for peer, backlog in report.backlogs.items() if peer in owners]
            keys[label] += len(storage.logs[name].table)
            behind[label] += (most := max((each.changes for each in owed), default=0))
            hints[label] += 0 if report.owner else most
            lag[label] = max([lag.get(label, 0.0), *(each.lag_s for each in owed)])
        yield gauges("coterie_replication_keys", "Keys in this node's replica.", ("map",), keys)
        text = "Changes that the slowest other replica lacks."
        yield gauges("coterie_replication_backlog_changes", text, ("map",), behind)
        text = "The age of the oldest change that another replica lacks."
        yield gauges("coterie_replication_lag_seconds", text, ("map",), lag)
        yield gauges("coterie_replication_hints", "Changes that wait for their owners.", ("map",), hints)
        text = "Replicas that do not answer this node."
        yield gauge("coterie_replication_unreachable_peers", text, len(self._unreachable()))
        history = sum(log.history.size for log in storage.logs.values())
        yield gauge("coterie_replication_history_bytes", "Memory for changes that a peer lacks.", history)
        yield gauge("coterie_replication_disk_bytes", "The size of the replica.", self._disk_bytes())
        text = "1 while the replica cannot write its files."
        yield gauge("coterie_replication_disk_failing", text, int(bool(storage.journal.problem)))
        traffic: dict[tuple[str, ...], float] = {
            (way,): events.pop(f"bytes_{way}") for way in ("sent", "received")
        }
        yield counters("coterie_replication_bytes_total", "Traffic of the replica.", ("direction",), traffic)
        yield counter("coterie_replication_updates_total", "Writes made at this node.", events.pop("updates"))
        text = "Repairs, hand-offs, failed quorums and refused sessions."
        yield counters(
            "coterie_replication_events_total", text, ("event",), {(k,): n for k, n in events.items()}
        )
