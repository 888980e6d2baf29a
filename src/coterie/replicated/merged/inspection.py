"""Reports and metrics about a node's replicas, computed on demand for operators."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping

import msgspec

from coterie._core.concurrency.background import Background
from coterie._core.kernel.runtime import Runtime
from coterie._core.telemetry.metrics import Family, counter, counters, gauge, gauges

from ..crdt import conflicts, is_absent, unpack
from .peers.gossip import ReplicaGossip
from .peers.messenger import Contact, Counters, Messenger
from .persistence.follower import ReplicaFollower
from .persistence.storage import Storage
from .state.replica import Replica

_SLICE = 500
_CENSUS_WAIT_S = 0.2
_CENSUS_REST = 20
"""Slow key counts are this many times their duration apart, so they use at most 5% of a core."""


class LogReport(msgspec.Struct, frozen=True):
    """The replication state of one eventual map, or of all causal maps, on one node."""

    records: int
    """The number of Log records that the node has read."""
    undelivered: int
    """The number of changes that the node has and the Log lacks."""
    waiting_s: float
    """How long the node has been unable to deliver any change to the engine."""
    problem: str


class Census(msgspec.Struct, frozen=True):
    """By map, how many keys have a value, and how many hold concurrent values."""

    keys: dict[str, int]
    conflicts: dict[str, int]


class ReplicaReport(msgspec.Struct, frozen=True):
    """One node's report on its replicas. `census` is None unless a key count was requested and is ready."""

    logs: dict[str, LogReport]
    peers: list[Contact]
    disk_bytes: int
    disk_problem: str
    census: Census | None
    counters: Counters
    is_cut_off: bool


class Inspector:
    """Answers `coterie maps copies`, and provides the metrics."""

    def __init__(
        self,
        runtime: Runtime,
        messenger: Messenger,
        storage: Storage[Replica],
        followers: Mapping[str, ReplicaFollower],
        gossip: ReplicaGossip,
        *,
        background: Background,
    ) -> None:
        self._clock = runtime.ports.clock
        self._storage = storage
        self._followers = followers
        self._gossip = gossip
        self._counters = messenger.counters
        self._background = background
        self._census: Census | None = None
        self._counted: object = None
        self._rest_until = 0.0
        self._counting: asyncio.Task[None] | None = None
        messenger.serve("report", bool, self._report)

    async def _report(self, with_census: bool) -> ReplicaReport:
        if with_census and self._counted != self._state() and self._clock.monotonic() >= self._rest_until:
            if self._counting is None or self._counting.done():
                self._counting = self._background.run("counting keys", self._count)
            await asyncio.wait([self._counting], timeout=_CENSUS_WAIT_S)
        return ReplicaReport(
            self._logs(),
            self._gossip.peers(),
            self._storage.journal.size,
            self._storage.journal.problem,
            self._census if with_census else None,
            self._counters,
            self._gossip.is_needed,
        )

    def _logs(self) -> dict[str, LogReport]:
        return {
            name: LogReport(e.replica.logged.head.count, len(e.replica.view.changes), e.waiting_s, e.problem)
            for name, e in self._followers.items()
        }

    def _state(self) -> object:
        return [(each.logged.head.position, dict(each.view.ahead)) for each in self._storage.logs.values()]

    async def _count(self) -> None:
        keys = Counter[str]()
        conflicted = Counter[str]()
        state = self._state()
        began = self._clock.monotonic()
        for replica in self._storage.logs.values():
            for number, (key, packed) in enumerate(replica.view.snapshot().items(), 1):
                entries = unpack(packed)
                mapping = key.partition("/")[0]
                keys[mapping] += 0 if is_absent(entries) else 1
                conflicted[mapping] += 1 if conflicts(entries) else 0
                if number % _SLICE == 0 or len(entries) > _SLICE:
                    await asyncio.sleep(0)
        self._census = Census(keys, conflicted)
        self._counted = state
        took_s = self._clock.monotonic() - began
        if took_s > _CENSUS_WAIT_S / 2:
            self._rest_until = began + _CENSUS_REST * took_s

    def status(self) -> Mapping[str, object]:
        """Return the facts for `coterie status`."""
        replicas = self._storage.logs.values()
        problems = (each.problem for each in self._followers.values())
        facts = {
            "keys": sum(len(each.logged.table) for each in replicas),
            "undelivered": sum(len(each.view.changes) for each in replicas),
        }
        warning = self._storage.journal.problem or max(problems)
        return {**facts, "warning": warning} if warning else facts

    def collect(self) -> Iterator[Family]:
        """Yield the replication metrics. Their cost does not grow with each key."""
        logs: dict[tuple[str, ...], LogReport] = {(name,): each for name, each in self._logs().items()}
        journal = self._storage.journal
        events = msgspec.structs.asdict(self._counters)
        keys = {label: len(self._storage.logs[label[0]].logged.table) for label in logs}
        yield gauges("coterie_replication_keys", "Keys in this node's copy.", ("map",), keys)
        undelivered = {label: each.undelivered for label, each in logs.items()}
        text = "Changes that have not reached the engine."
        yield gauges("coterie_replication_undelivered_changes", text, ("map",), undelivered)
        waiting_s = {label: each.waiting_s for label, each in logs.items()}
        text = "For how long no change could be delivered."
        yield gauges("coterie_replication_lag_seconds", text, ("map",), waiting_s)
        yield gauge("coterie_replication_disk_bytes", "The size of the replica.", journal.size)
        text = "1 while the replica cannot write its files."
        yield gauge("coterie_replication_disk_failing", text, int(bool(journal.problem)))
        traffic: dict[tuple[str, ...], float] = {
            (way,): events.pop(f"bytes_{way}") for way in ("sent", "received")
        }
        text = "Traffic with other nodes and with callers."
        yield counters("coterie_replication_bytes_total", text, ("direction",), traffic)
        yield counter("coterie_replication_updates_total", "Writes made at this node.", events.pop("updates"))
        text = "Causal operations that were refused, read stale data, or went on without lost changes."
        yield counters(
            "coterie_replication_events_total", text, ("event",), {(k,): n for k, n in events.items()}
        )
