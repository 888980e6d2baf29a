"""`native=True`: a subscription that shares one of the broker's own consumer groups with other programs.

The broker's assignment takes the place of the group's plan. Everything else stays: a node still needs the
owner entry of a partition, and commits its progress to the Store together with the handler's effects. The
broker gets a copy of the offset for the other programs, and a new owner starts at the greater of the two.
"""

from __future__ import annotations

import asyncio
import logging

import msgspec

from coterie._core.concurrency.background import Background
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Commit, Put
from coterie.engines.api.external import GroupMember, HasGroups
from coterie.errors import CoterieError, Unsupported

from ..consuming.consumer import Consumer
from ..consuming.progress import Cursor, read_cursor
from ..events import encode
from ..partitions.groups import Groups, Ownership
from ..storage.keys import TopicKeys
from ..topic import Subscription

__all__ = ["NativeConsumer", "NativeGroup"]

_log = logging.getLogger("coterie.topics")

_COPY_S = 1.0
_RELEASE_S = 10.0
"""How long an outage of the Store may hold up a rebalance of the other programs."""


class NativeGroup:
    """This node's membership in the broker's group."""

    def __init__(self, subscription: Subscription[object], external: object) -> None:
        if not isinstance(external, HasGroups):
            raise Unsupported(
                f"{subscription!r} has native=True, which needs a topic with at='kafka://...'",
                hint="remove native=True",
            )
        self.member: GroupMember = external.member(subscription.group)
        self.held: frozenset[int] = frozenset()
        """The partitions that the broker has assigned to this node, including those still being revoked."""
        self._subscription = subscription

    async def run(self, groups: Groups) -> None:
        """Take and release partitions as the broker assigns and revokes them, until cancelled."""
        name = self._subscription.name

        async def rebalance(partitions: frozenset[int]) -> None:
            self.held |= partitions
            leaving = groups.assign(name, partitions)
            if leaving:
                await asyncio.wait(leaving, timeout=self._subscription.handover_s + _RELEASE_S)
            self.held = partitions

        try:
            await self.member.run(rebalance)
        finally:
            self.held = frozenset()
            groups.assign(name, self.held)


class NativeConsumer:
    """A `Consumer` that exchanges its offset with the broker's group."""

    def __init__(self, runtime: Runtime, group: NativeGroup, owner: Ownership, consumer: Consumer) -> None:
        self._group = group
        self._owner = owner
        self.consumer: Consumer = consumer
        self._ports = runtime.ports
        self._key = TopicKeys(runtime.app.name).cursor(owner.unit, owner.partition)
        self._copied = -1
        """The offset last committed to the broker's consumer group, or -1 if unknown."""
        self._adopted = False

    async def run(self) -> None:
        """Handle events until cancelled."""
        await self._adopt_offset()
        copying = Background(self._ports.entropy.random)
        copying.run(f"committing the offset of {self._owner.unit} to its broker", self._keep_copying)
        try:
            await self.consumer.run()
        finally:
            await copying.stop()

    async def finish(self, within_s: float) -> None:
        """Save the cursor, and commit its offset to the broker before the partition is reassigned."""
        await self.consumer.finish(within_s)
        try:
            await self._copy_offset()
        except CoterieError as error:
            _log.warning("%s: other programs may handle some events again: %s", self._owner.unit, error)

    async def _cursor(self) -> Cursor | None:
        entry = await self._ports.store.get(self._key)
        return None if entry is None else read_cursor(entry.value)

    async def _adopt_offset(self) -> None:
        """Move the cursor past the events that other programs have handled."""
        offset = await self._group.member.committed(self._owner.partition)
        if offset is not None:
            await self._owner.settle()
            ours = await self._cursor()  # The broker knows this group, so `start=` does not apply.
            if ours is None or not ours.has_run:
                ours = Cursor(0)
            cursor = _advanced(ours, offset)
            await self._owner.commit(Commit((Put(self._key, encode(cursor)),)))
            self._copied = offset
        self._adopted = True

    async def _keep_copying(self) -> None:
        while True:
            await asyncio.sleep(_COPY_S)
            progress = self.consumer.progress
            if progress is not None and progress.position > self._copied:
                await self._copy_offset()

    async def _copy_offset(self) -> None:
        cursor = await self._cursor()
        partition = self._owner.partition
        if self._adopted and partition in self._group.held and cursor and cursor.committed > self._copied:
            await self._group.member.commit(partition, cursor.committed)
            self._copied = cursor.committed


def _advanced(cursor: Cursor, offset: int) -> Cursor:
    """Return `cursor` with all events below `offset` done."""
    if offset >= cursor.position:
        return Cursor(offset, number=cursor.number, has_run=cursor.has_run, marks=cursor.marks)
    replace = msgspec.structs.replace
    parked = {key: replace(each, offset=max(each.offset, offset)) for key, each in cursor.parked.items()}
    return replace(cursor, open=tuple(each for each in cursor.open if each >= offset), parked=parked)
