"""The records of the cluster's members, and the view that a node builds from them. No I/O."""

import enum
from typing import Any

import msgspec

from ..kernel.runtime import Runtime
from ..ports.store import Change, ChangeBatch


class MemberState(enum.StrEnum):
    """Whether a member accepts calls."""

    STARTING = "starting"
    SERVING = "serving"
    DRAINING = "draining"
    """The member finishes the work that it has accepted, and accepts no new work."""


class ExternalWorker(msgspec.Struct, frozen=True):
    """The program that executes a node's external tasks, such as a Celery worker."""

    name: str
    queues: tuple[str, ...]
    slots: int
    options: str
    """The command-line options that start a worker like this one, quoted for a shell."""


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """The record that describes a node to the cluster. `id` changes at each start, while `name` is stable."""

    id: str
    name: str
    address: str
    """The address at which other nodes call this node. Empty unless its app uses peers."""
    http: str = ""
    """The base URL of the node's HTTP gateway, or empty."""
    workflows: tuple[str, ...] = ()
    """The workflows that the node runs. Each version is listed separately: `checkout` and `checkout@2`."""
    queues: tuple[str, ...] = ()
    """The queues from which the node takes runs. Empty means all queues."""
    threads: int = 0
    """How many non-async tasks the node runs at a time."""
    worker: ExternalWorker | None = None
    units: tuple[str, ...] = ()
    """The names of the partitioned work in which the node takes part. See `Groups`."""
    versions: tuple[tuple[str, int], ...] = ()
    """The name and fingerprint of each part of the application that should be identical on all nodes."""
    addresses: dict[str, str] = {}
    """The additional ports of the node's gateway, as `host:port` by protocol."""
    announced: dict[str, Any] = {}
    """Values that the node's blocks publish to the other nodes. See `Announcement`."""
    state: MemberState = MemberState.STARTING
    started: float = 0.0
    """When the node started, in Unix time on its own clock. For display only."""
    version: str = ""
    pid: int = 0
    host: str = ""
    machine: str = ""
    """An id that is equal for nodes that share an OS kernel, a PID namespace and a network namespace."""
    unreachable: str = ""
    """Why nodes on other hosts cannot connect to `address`. Empty unless the node has detected a problem."""
    zone: str = ""
    identity: str = ""
    """The name in the node's certificate, which callers expect at its address.

    Empty without a certificate.
    """
    doubted: bool = False
    """Whether another node believes that this node has crashed.

    The member is evicted unless it rewrites this record in time.
    """

    def __hash__(self) -> int:
        return hash(self.id)

    @property
    def label(self) -> str:
        """The name by which operators know this node, such as `celery@web-1` for a Celery worker's."""
        if self.worker is None:
            return self.name
        return self.worker.name

    def serves(self, queue: str) -> bool:
        """Return whether the node takes runs from a queue. `default` stands for the runs without one."""
        if not self.queues or queue in self.queues:
            return True
        return self.worker is not None and queue in self.worker.queues


class Announcement[T]:
    """A value that a block publishes in its node's member record, where all other nodes can read it.

    `default` is used for nodes that announce no value, or a value that this version cannot decode.
    """

    def __init__(self, name: str, tp: type[T], default: T) -> None:
        self._name = name
        self._type = tp
        self._default = default

    def make(self, runtime: Runtime, value: T) -> None:
        """Announce `value`. Call this before the node runs: in `open` or `prepare`."""
        runtime.announced[self._name] = msgspec.msgpack.decode(msgspec.msgpack.encode(value))

    def of(self, member: Member) -> T:
        """Return the value that `member` has announced."""
        try:
            return msgspec.convert(member.announced[self._name], self._type)
        except KeyError, msgspec.ValidationError:
            return self._default


class EventKind(enum.StrEnum):
    JOINED = "joined"
    CHANGED = "changed"
    LEFT = "left"


class MemberEvent(msgspec.Struct, frozen=True):
    """A change to a node's view of the cluster's members."""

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
            before = self.members.get(id_)
            member = _read(change)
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
    """Return the members, sorted by name."""
    members = runtime.bindings[MemberView].members.values()
    return sorted(members, key=lambda member: (member.name, member.id))


def members_prefix(app: str) -> str:
    """Return the prefix of the members' records."""
    return f"{app}/member/"


decode_member = msgspec.msgpack.Decoder(Member).decode


def _read(change: Change) -> Member | None:
    """Decode a member record. Return None if the member has left or its record cannot be decoded."""
    try:
        return None if change.value is None else decode_member(change.value)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
