"""`Roster`: which nodes keep replicas, and which of them own a partition. No I/O.

Unlike membership, it needs no Store: it is on each node's disk, and nodes merge their rosters when they meet.
So it still lists a node that is cut off, and that node still knows where to look for the others.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import Annotated

import msgspec

from ...ports.codec import record_decoder
from ..crdt.shapes import Shape, mismatch

__all__ = [
    "CAUSAL",
    "IN_CAUSAL_LOG",
    "PARTITIONS",
    "Replica",
    "ReplicaState",
    "Roster",
    "claims_of",
    "describe_log",
    "digest_of",
    "logs_of",
    "read_roster",
]

CAUSAL = "~causal"
"""The name of the log that all causal maps share."""
IN_CAUSAL_LOG = -1
PARTITIONS = 64
_MAX_FORGOTTEN = 1000

Short = Annotated[str, msgspec.Meta(max_length=256)]


class ReplicaState(enum.IntEnum):
    """Of two records of a node with the same version, the one with the greater state wins."""

    ACTIVE = 0
    AWAY = 1
    """It is leaving or lost. Others take over its partitions. It may hold writes that nobody else has."""
    STOPPED = 2
    """It has handed off all its writes, and stopped."""
    FORGOTTEN = 3
    """Nobody waits for it any more."""

    def __str__(self) -> str:
        return self.name.lower()


class Replica(msgspec.Struct, frozen=True, array_like=True):
    """A node that keeps replicas. Only the node itself raises `version`, which overrules what others said."""

    name: Short
    id: Short
    address: Short
    seed: Short
    """What places its partitions. It survives a restart, even if the node makes up a new name."""
    maps: dict[Short, Annotated[int, msgspec.Meta(ge=IN_CAUSAL_LOG)]]
    """The `replicas` of each map that it declares: 0 for everywhere, or `IN_CAUSAL_LOG`."""
    zone: Short = ""
    started: int = 0
    """Seconds since 1970."""
    version: Annotated[int, msgspec.Meta(ge=0, le=2**53)] = 0
    state: ReplicaState = ReplicaState.ACTIVE
    shapes: dict[Short, Shape] = {}
    """The type of each map."""
    claims: dict[Short, int] = {}
    """By map, a bit for each partition that it holds. See `Placement`."""

    @property
    def rank(self) -> tuple[int, int, str]:
        """Of two records of one name, the one with the greater rank wins."""
        return self.version, self.state, self.id

    @property
    def notice(self) -> str:
        """The name of the record that says for which maps its disk is quarantined."""
        return "!" + (self.seed or self.name)

    def declares(self, log: str) -> bool:
        """Return whether the node's program has the map, or the maps, of a log."""
        if log == CAUSAL:
            return IN_CAUSAL_LOG in self.maps.values()
        name, partitioned, _ = log.partition("#")
        return self.maps.get(name, 0) > 0 if partitioned else self.maps.get(name) == 0


read_roster: Callable[[bytes], tuple[str, list[Replica]]] = record_decoder(
    tuple[str, list[Replica]], "the roster of replicas"
)


def logs_of(name: str, replicas: int) -> tuple[str, ...]:
    """Return the logs that hold a map."""
    if replicas > 0:
        return tuple(f"{name}#{partition}" for partition in range(PARTITIONS))
    return (CAUSAL if replicas == IN_CAUSAL_LOG else name,)


def describe_log(log: str) -> str:
    """Return what to call a log in a message. Users know only the names of their maps."""
    name, _, partition = log.partition("#")
    if partition:
        return f"partition {partition} of the map {name!r}"
    return "the causal maps" if log == CAUSAL else f"the map {name!r}"


def claims_of(logs: Iterable[str]) -> dict[str, int]:
    """Return the `Replica.claims` for these partitions."""
    claims: dict[str, int] = {}
    for name, _, partition in sorted(log.partition("#") for log in logs):
        claims[name] = claims.get(name, 0) | 1 << int(partition)
    return claims


def digest_of(value: object) -> int:
    """Return 48 bits that are the same for equal values, in every process."""
    return int.from_bytes(blake2b(msgspec.msgpack.encode(value), digest_size=6).digest())


class Roster:
    """The replicas that one node, `me`, knows of. A mere caller has no name."""

    def __init__(self, me: str = "") -> None:
        self.me: str = me
        self.records: dict[str, Replica] = {}
        self.rival: Replica | None = None
        """A record of this node's name that outranks its own, until the next `announce`."""
        self.shapes: dict[str, Shape] = {}
        """The type of each map in this process."""
        self.mismatches: dict[tuple[str, str], str] = {}
        """By node and map, why its type is incompatible with that in this process."""
        self.revision: int = 0
        self.digest: int = 0
        self.on_change: Callable[[], None] = lambda: None
        self.on_dismissal: Callable[[], None] = lambda: None
        """Is called when this node learns that others have counted it as stopped or forgotten."""
        self._owners: dict[str, tuple[str, ...]] = {}
        self._holders: dict[str, tuple[str, ...]] = {}

    def merge(self, records: Iterable[Replica]) -> None:
        """Take over the records that outrank the known ones."""
        changed = False
        for record in records:
            known = self.records.get(record.name)
            if known is not None and record.rank <= known.rank:
                continue
            if record.name != self.me:
                self.records[record.name], changed = record, True
            elif self.rival is None or record.rank > self.rival.rank:
                self.rival = record
                if record.state > ReplicaState.AWAY:
                    self.on_dismissal()
        if changed:
            self._changed()

    def announce(self, record: Replica) -> None:
        """Set this node's own record, above all that is known under its name."""
        version = max((each.version for each in (self.records.get(self.me), self.rival) if each), default=0)
        self.records[self.me], self.rival = msgspec.structs.replace(record, version=version + 1), None
        self._changed()

    def mark(self, name: str, state: ReplicaState) -> None:
        """Move a node on to a later state."""
        record = msgspec.structs.replace(self.records[name], state=state)
        if name == self.me:
            self.announce(record)
        else:
            self.merge([record])

    def _changed(self) -> None:
        forgotten = [each for each in self.records.values() if each.state is ReplicaState.FORGOTTEN]
        for record in sorted(forgotten, key=lambda each: (each.started, each.name))[:-_MAX_FORGOTTEN]:
            del self.records[record.name]
        self.mismatches = {
            (record.name, name): reason
            for record in self.records.values()
            for name, shape in record.shapes.items()
            if (ours := self.shapes.get(name, shape)) != shape and (reason := mismatch(ours, shape))
        }
        self.revision += 1
        self.digest = digest_of(sorted((name, each.rank) for name, each in self.records.items()))
        self._owners.clear()
        self._holders.clear()
        self.on_change()

    def shares(self, record: Replica, log: str) -> bool:
        """Return whether a node declares a log, with types that let this process exchange data with it."""
        return record.declares(log) and not (
            self.mismatched(record, log) or self.quarantined(record.name, log)
        )

    def quarantined(self, node: str, log: str) -> bool:
        """Return whether a node may exchange nothing of a log. See `Quarantine`."""
        notice = self.records.get(self.records[node].notice) if node in self.records else None
        return notice is not None and notice.declares(log)

    def quarantined_maps(self, record: Replica) -> list[str]:
        """Return the maps of a node whose garbage was collected while the node was forgotten."""
        notice = self.records.get(record.notice)
        return sorted(notice.maps.keys() & record.maps) if notice else []

    def needing_notice(self, name: str) -> list[Replica]:
        """Return the forgotten nodes that have a map, and are not quarantined for it yet."""
        present = {each.notice for each in self.records.values() if each.state is not ReplicaState.FORGOTTEN}
        absent = (each for each in self.records.values() if each.notice not in present)
        return [each for each in absent if name in each.maps and name not in self.quarantined_maps(each)]

    def set_quarantine(self, record: Replica, name: str, *, on: bool) -> None:
        """Quarantine a node for a map, or release it.

        The notice is a record of its own, because a node that restarts overrules what others said of it.
        """
        blank = Replica(record.notice, "", "", record.seed or record.name, {}, state=ReplicaState.FORGOTTEN)
        known = self.records.get(record.notice, blank)
        maps = {each: n for each, n in (known.maps | {name: record.maps[name]}).items() if on or each != name}
        notice = msgspec.structs.replace(
            known, id=str(digest_of(maps)), maps=maps, started=record.started + 1, version=known.version + 1
        )
        self.merge([notice])

    def mismatched(self, record: Replica, log: str) -> str:
        """Return a map of a log that has an incompatible type on a node, or "" if there is none."""
        names = (name for node, name in self.mismatches if node == record.name)
        return next((name for name in names if log in logs_of(name, record.maps.get(name, 0))), "")

    def replicas(self, log: str) -> int:
        """Return the `replicas` of a partition's map, as this node declares it."""
        return self.records[self.me].maps[log.partition("#")[0]]

    def sharers(self, log: str) -> list[str]:
        """Return the nodes that may have changes of a log that no other node has."""
        records = self.records.values()
        return [each.name for each in records if each.state <= ReplicaState.AWAY and self.shares(each, log)]

    def holders(self, log: str) -> tuple[str, ...]:
        """Return the nodes that count towards the quorums of a log. At rest, they are its owners."""
        if log not in self._holders:
            name, _, partition = log.partition("#")
            self._holders[log] = tuple(
                each
                for each in self.sharers(log)
                if not partition or self.records[each].claims.get(name, 0) >> int(partition) & 1
            )
        return self._holders[log]

    def owners(self, log: str) -> tuple[str, ...]:
        """Return the nodes that should hold a log, the preferred one first.

        Rendezvous hashing (Thaler and Ravishankar, 1998): a node that comes or goes moves only its own share.
        No zone gets a second replica before every zone has one.
        """
        if log not in self._owners:
            last = ReplicaState.ACTIVE if "#" in log else ReplicaState.AWAY
            able = [each for each in self.records.values() if each.state <= last and self.shares(each, log)]
            able.sort(key=lambda each: (digest_of((log, each.seed)), each.name))
            zones, turns = Counter[str](), dict[str, int]()
            for record in able:
                turns[record.name] = zones[record.zone] = zones[record.zone] + 1
            # During an upgrade that changes `replicas`, all nodes use the larger number.
            wanted = max((each.maps.get(log.partition("#")[0], 0) for each in able), default=0)
            self._owners[log] = tuple(sorted(turns, key=turns.__getitem__)[: wanted or None])
        return self._owners[log]
