"""A node's view of the partitions that it owns, and of the stored state of their actors."""

from coterie._core.cluster.claims import Lost
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import ABSENT, Entry
from coterie.errors import LeaseLost, Outcome, Unavailable
from coterie.events.partitions.groups import Ownership

from .records import UNFINISHED, Interrupted, Moved
from .resources import Resources
from .schedule import ReminderSchedule


class OwnedPartition:
    """This node's ownership of a partition, with the partition's due reminders and unfinished messages."""

    def __init__(self, owner: Ownership, runtime: Runtime) -> None:
        self.owner: Ownership = owner
        self.schedule: ReminderSchedule = ReminderSchedule()
        self.unfinished: set[str] = set()
        """The keys of the actors for which an unfinished message is stored, or is being stored."""
        self.closed: bool = False
        self._scanned = False
        self._membership = runtime.block(MembershipBlock).membership
        self._boottime = runtime.ports.clock.boottime
        self._valid_until = 0.0

    def is_owned(self) -> bool:
        """Return whether turns may begin: the partition is open, and this node's lease has not expired."""
        now = self._boottime()
        if now >= self._valid_until:
            self._valid_until = now + self.owner.lease.valid_for_s
        return now < self._valid_until and not self.closed

    def is_certain(self) -> bool:
        """Return whether no other node can own the partition now. Only then may memory answer a read."""
        return self._membership.is_certain(self.owner.lease)

    async def confirm(self) -> None:
        """Confirm that no other node has taken the partition over. Raises `Moved` if that is not certain."""
        try:
            await self._membership.confirm(self.owner.lease)
        except (LeaseLost, Unavailable) as error:
            raise Moved(f"its node may have been replaced: {error.message}") from error

    def close(self) -> None:
        """Let no more turns begin."""
        self.closed = True

    def mark_scanned(self) -> None:
        """Record that the partition was scanned, so `unfinished` lists all of its unfinished messages."""
        self._scanned = True

    def may_be_unfinished(self, key: str) -> bool:
        """Return whether the Store may have an unfinished message of an actor."""
        return key in self.unfinished or not self._scanned


class StoredActor:
    """The Store keys of one actor, and the state that this node has last read or committed."""

    __slots__ = ("key", "partition", "resources", "saved", "state_key", "version")

    def __init__(self, resources: Resources, partition: OwnedPartition, key: str) -> None:
        self.resources: Resources = resources
        self.partition: OwnedPartition = partition
        self.key: str = key
        self.state_key: str = resources.spec._keys.states + key
        self.version: int = ABSENT
        self.saved: bytes = b""
        """The encoded state that this node has last read from the Store or committed."""

    @property
    def name(self) -> str:
        """The actor's type and key for logs and errors, such as `Cart[ann]`."""
        return f"{self.resources.spec.name}[{self.key}]"

    @property
    def unfinished_key(self) -> str:
        """The Store key under which the actor's unfinished message is recorded."""
        return self.resources.spec._keys.reminder(self.key, UNFINISHED)

    def mark_saved(self, version: int, state: bytes) -> None:
        """Remember that the Store has `state` at `version`."""
        self.version = version
        self.saved = state

    async def get(self, key: str) -> Entry | None:
        """Read an entry from the Store, after settling any commit of this partition that is in doubt."""
        try:
            if self.partition.owner.in_doubt:
                await self.partition.owner.settle()
            return await self.resources.store.get(key)
        except (Lost, Unavailable) as error:
            why = str(error) or "the actor moved to another node"
            raise Interrupted(f"{self.name} could not be read: {why}", outcome=Outcome.NOT_APPLIED) from error
