"""A partition and an actor as their owner knows them from the Store."""

from __future__ import annotations

from coterie._core.cluster.claims import Lost
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import ABSENT, Entry
from coterie.errors import LeaseLost, Outcome, Unavailable
from coterie.events.partitions.groups import Ownership

from .agenda import Agenda
from .records import UNFINISHED, Interrupted, Moved
from .resources import Resources

__all__ = ["OwnedPartition", "StoredActor"]


class OwnedPartition:
    """This node's hold on a partition, and what it has learned of its reminders and unfinished messages."""

    def __init__(self, owner: Ownership, runtime: Runtime) -> None:
        self.owner: Ownership = owner
        self.agenda: Agenda = Agenda()
        self.unfinished: set[str] = set()
        """The keys of the actors that are known to have an unfinished message, or a commit of one."""
        self.closed: bool = False
        self._scanned = False
        self._membership = runtime.block(MembershipBlock).membership
        self._boottime = runtime.ports.clock.boottime
        self._valid_until = 0.0

    def is_owned(self) -> bool:
        """Return whether turns may begin: the partition is open, and the lease of this node lives."""
        now = self._boottime()
        if now >= self._valid_until:
            self._valid_until = now + self.owner.lease.valid_for_s
        return now < self._valid_until and not self.closed

    def is_certain(self) -> bool:
        """Return whether no other node can own the partition now. Only then may memory answer a read."""
        return self._membership.is_certain(self.owner.lease)

    async def confirm(self) -> None:
        """Return if `is_certain` was true at some moment of this call. Raises `Moved` otherwise."""
        try:
            await self._membership.confirm(self.owner.lease)
        except (LeaseLost, Unavailable) as error:
            raise Moved(f"its node may have been replaced: {error.message}") from error

    def close(self) -> None:
        """Let no more turns begin."""
        self.closed = True

    def note_scanned(self) -> None:
        """Note that `unfinished` is complete."""
        self._scanned = True

    def may_be_unfinished(self, key: str) -> bool:
        """Return whether the Store may have an unfinished message of an actor."""
        return key in self.unfinished or not self._scanned


class StoredActor:
    """The entries of one actor, and the version of its state that this node has last read or written."""

    __slots__ = ("key", "partition", "resources", "saved", "state_key", "version")

    def __init__(self, resources: Resources, partition: OwnedPartition, key: str) -> None:
        self.resources: Resources = resources
        self.partition: OwnedPartition = partition
        self.key: str = key
        self.state_key: str = resources.spec.keys.states + key
        """The key of its state in the Store."""
        self.version: int = ABSENT
        self.saved: bytes = b""
        """The state at `version`."""

    @property
    def name(self) -> str:
        """Such as `Cart[ann]`."""
        return f"{self.resources.spec.name}[{self.key}]"

    @property
    def unfinished_key(self) -> str:
        """The key of the record of its unfinished message."""
        return self.resources.spec.keys.reminder(self.key, UNFINISHED)

    def note_saved(self, version: int, state: bytes) -> None:
        """Note that the Store has `state` at `version`."""
        self.version, self.saved = version, state

    async def get(self, key: str) -> Entry | None:
        """Read an entry that no earlier commit of this partition can still change."""
        try:
            if self.partition.owner.in_doubt:
                await self.partition.owner.settle()
            return await self.resources.store.get(key)
        except (Lost, Unavailable) as error:
            why = str(error) or "it has moved"
            raise Interrupted(f"{self.name} could not be read: {why}", outcome=Outcome.NOT_APPLIED) from error
