"""The members of the cluster, and what a node makes of their records. No I/O."""

from __future__ import annotations

import enum
from collections.abc import Mapping

import msgspec

from ..ports.store import Batch, Change
from .runtime import Runtime

__all__ = ["Event", "EventKind", "Member", "MemberState", "View", "members_of"]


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
    services: tuple[str, ...] = ()
    methods: int = 0
    """A fingerprint of the methods of its services, and of their parameters."""
    workflows: tuple[str, ...] = ()
    """Each version by itself: `checkout` and `checkout@2`."""
    queues: tuple[str, ...] = ()
    """The only queues whose runs it takes; empty for all."""
    subscriptions: tuple[str, ...] = ()
    """The groups whose events it handles, with their topics: `shipping/orders`."""
    schemas: tuple[tuple[str, int], ...] = ()
    """The topics that it declares, each with a fingerprint of its type."""
    copies: tuple[str, ...] = ()
    """The logs of eventual and causal maps of which it keeps a copy."""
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
    grpc: str = ""
    """Where it takes gRPC, as `host:port`; empty if it does not."""
    zone: str = ""
    release: str = ""
    """The version of the program, as its operator calls it. `version` is that of Coterie."""
    weight: float = 1.0
    identity: str = ""
    """The name in its certificate, which callers expect at its address; empty if it has none."""
    doubted: bool = False
    """Whether another node takes it for crashed, and evicts it unless it rewrites this record at once."""


class EventKind(enum.StrEnum):
    JOINED = "joined"
    CHANGED = "changed"
    LEFT = "left"


class Event(msgspec.Struct, frozen=True):
    """A change of the view."""

    kind: EventKind
    member: Member


class View(msgspec.Struct):
    """The members by id, kept up to date from a watch of the records under `prefix`."""

    prefix: str
    members: dict[str, Member] = msgspec.field(default_factory=dict)

    def apply(self, batch: Batch) -> list[Event]:
        """Update the view from `batch`, and return what has changed."""
        events: list[Event] = []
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
                events.append(Event(EventKind.JOINED if before is None else EventKind.CHANGED, member))
        return events

    def _remove(self, id_: str) -> Event:
        return Event(EventKind.LEFT, self.members.pop(id_))

    def serving(self) -> Mapping[str, tuple[Member, ...]]:
        """Return, by service, the members that take calls to it, ordered by id."""
        found: dict[str, list[Member]] = {}
        for _, member in sorted(self.members.items()):
            if member.state is MemberState.SERVING and member.address:
                for service in member.services:
                    found.setdefault(service, []).append(member)
        return {service: tuple(members) for service, members in found.items()}


def members_of(runtime: Runtime) -> list[Member]:
    """Return the nodes that hold a lease, in the order of their names."""
    members = (each for each in runtime.bindings[View].members.values() if each.address)
    return sorted(members, key=lambda member: (member.name, member.id))


_decode = msgspec.msgpack.Decoder(Member).decode


def _read(change: Change) -> Member | None:
    """Return the member, or None if it has left or its record cannot be read."""
    try:
        return None if change.value is None else _decode(change.value)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
