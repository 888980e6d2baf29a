"""Tracks which node owns each partition of an actor type.

During a rolling upgrade, it also moves a partition to a node whose version can decode a message.
"""

import asyncio
from contextlib import suppress

from coterie._core.cluster.members import Member
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import ChangeBatch, Commit, Put
from coterie._core.storage.retention import Retention
from coterie.errors import CoterieError, LeaseLost
from coterie.services import ServiceBlock

from .records import PARTITIONS, group_keys
from .spec import ActorSpec

CAN_READ = NodeRequest[tuple[str, str, bytes], bool]("actor_can_read", has_payloads=True)
_REQUEST_TIMEOUT_S = 1.0
_PIN_S = 60.0
"""How long a partition stays pinned to the node that `relocate` chose. Then normal balancing resumes."""


class Placement:
    """The owners of the partitions of one actor type, according to a watch. It may lag behind."""

    def __init__(self, runtime: Runtime, spec: ActorSpec) -> None:
        self.owners: list[Member | None] = [None] * PARTITIONS
        """The owner of each partition, if it has one."""
        self.changed: asyncio.Event = asyncio.Event()
        self._runtime = runtime
        self._spec = spec
        self._owner_ids = [""] * PARTITIONS
        self._pins = Retention(runtime.ports.store, _PIN_S)
        self._membership = runtime.block(MembershipBlock)
        self._membership.followers.append(lambda _event: self._refresh())

    def apply(self, batch: ChangeBatch) -> None:
        """Update the owners of the partitions from a batch of watched changes in the Store."""
        if batch.snapshot:
            self._owner_ids = [""] * PARTITIONS
        for change in batch.changes:
            self._owner_ids[int(change.key.rpartition("/")[2])] = (change.value or b"").decode()
        self._refresh()

    def _refresh(self) -> None:
        members = self._membership.membership.view.members
        self.owners = [members.get(id_) for id_ in self._owner_ids]
        self.changed.set()
        self.changed.clear()

    def owner_id(self, partition: int) -> str:
        """Return the id of a partition's owner, or an empty string."""
        owner = self.owners[partition]
        return "" if owner is None else owner.id

    async def relocate(self, partition: int, target: str, body: bytes) -> bool:
        """Pin a partition to a node whose version can read a message. Return False if there is none."""
        nodes = self._runtime.block(ServiceBlock).directory.members(self._spec.name)
        answers = await asyncio.gather(*(self._can_read(each, target, body) for each in nodes))
        able = [each.id for each, answer in zip(nodes, answers, strict=True) if answer]
        if able and self._owner_ids[partition] not in able:
            key = group_keys(self._runtime.app.name).pin(self._spec._keys.unit, partition)
            chosen = able[partition % len(able)].encode()  # All callers choose the same node.
            try:
                await self._runtime.ports.store.commit(Commit((Put(key, chosen, await self._pins.lease()),)))
            except LeaseLost:
                self._pins.forget()
            except CoterieError:
                pass  # The owner refuses the message again, which leads back here.
        return bool(able)

    async def _can_read(self, member: Member, target: str, body: bytes) -> bool:
        with suppress(CoterieError):
            request = (self._spec.name, target, body)
            return await CAN_READ.ask_member(self._runtime, member, request, timeout_s=_REQUEST_TIMEOUT_S)
        return False
