"""The members of the cluster, and what a node makes of their records. No I/O."""

from __future__ import annotations

import enum
from typing import Any, Generic, TypeVar

import msgspec

from ..ports.store import Change, ChangeBatch
from .runtime import Runtime

__all__ = ["Announcement", "EventKind", "Member", "MemberEvent", "MemberState", "MemberView", "members_of"]

T = TypeVar("T")


class MemberState(enum.StrEnum):
    """Whether a member takes calls."""

    STARTING = "starting"
    SERVING = "serving"
    DRAINING = "draining"
    """It finishes what it accepted and takes nothing new."""


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A node as the cluster knows it. `id` is new at each start; `name` stays."""

    id: str
    name: str
    address: str
    """Where other nodes call it; empty for one that only calls."""
    http: str = ""
    """The base URL of its HTTP gateway, or empty."""
    workflows: tuple[str, ...] = ()
    """Each version by itself: `checkout` and `checkout@2`."""
    queues: tuple[str, ...] = ()
    """The only queues whose runs it takes; empty for all."""
    units: tuple[str, ...] = ()
    """The partitioned work in which it takes part. See `Groups`."""
    versions: tuple[tuple[str, int], ...] = ()
    """The parts of its program that should be the same on all nodes, each with a fingerprint."""
    addresses: dict[str, str] = {}
    """The further ports of its gateway, as `host:port` by protocol."""
    announced: dict[str, Any] = {}
    """What its blocks tell the other nodes. See `Announcement`."""
    state: MemberState = MemberState.STARTING
    started: float = 0.0
    """Seconds since 1970, by its own clock; for people."""
    version: str = ""
    pid: int = 0
    host: str = ""
    machine: str = ""
    """The same for nodes that share a kernel, its process ids and its network."""
    unreachable: str = ""
    """Why nodes on other hosts cannot connect to `address`; empty unless the node has found that out."""
    zone: str = ""
    identity: str = ""
    """The name in its certificate, which callers expect at its address; empty if it has none."""
    doubted: bool = False
    """Whether another node takes it for crashed, and evicts it unless it rewrites this record at once."""

    def __hash__(self) -> int:
        return hash(self.id)


class Announcement(Generic[T]):
    """A value that a block puts into its node's member record, where all other nodes can read it.

    `default` stands for nodes that announce nothing, or something that this version cannot read.
    """

    def __init__(self, name: str, tp: type[T], default: T) -> None:
        self._name = name
        self._type = tp
        self._default = default

    def make(self, runtime: Runtime, value: T) -> None:
        """Announce `value`. Call this before the node runs: in `open` or `prepare`."""
        runtime.announced[self._name] = msgspec.msgpack.decode(msgspec.msgpack.encode(value))

    def of(self, member: Member) -> T:
        """Return what `member` has announced."""
        try:
            return msgspec.convert(member.announced[self._name], self._type)
        except (KeyError, msgspec.ValidationError):
            return self._default


class EventKind(enum.StrEnum):
    JOINED = "joined"
    CHANGED = "changed"
    LEFT = "left"


class MemberEvent(msgspec.Struct, frozen=True):
    """A change of the view."""

    kind: EventKind
    member: Member


class MemberView(msgspec.Struct):
    """The members by id, kept up to date from a watch of the records under `prefix`."""

    prefix: str
    members: dict[str, Member] = msgspec.field(default_factory=dict)

    def apply(self, batch: ChangeBatch) -> list[MemberEvent]:
        """Update the view from `batch`, and return what has changed."""
        events: list[MemberEvent] = []
        if batch.snapshot:
            present = {change.key[len(self.prefix) :] for change in batch.changes}
            events += [self._remove(id_) for id_ in sorted(self.members) if id_ not in present]
        for change in batch.changes:
            id_ = change.key[len(self.prefix) :]
            before, member = self.members.get(id_), _read(change)
            if member is None:
                if before is not None:
                    events.append(self._remove(id_))
            elif member != before:
                self.members[id_] = member
                events.append(MemberEvent(EventKind.JOINED if before is None else EventKind.CHANGED, member))
        return events

    def _remove(self, id_: str) -> MemberEvent:
        return MemberEvent(EventKind.LEFT, self.members.pop(id_))


def members_of(runtime: Runtime) -> list[Member]:
    """Return the nodes that hold a lease, in the order of their names."""
    members = (each for each in runtime.bindings[MemberView].members.values() if each.address)
    return sorted(members, key=lambda member: (member.name, member.id))


_decode = msgspec.msgpack.Decoder(Member).decode


def _read(change: Change) -> Member | None:
    """Return the member, or None if it has left or its record cannot be read."""
    try:
        return None if change.value is None else _decode(change.value)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
