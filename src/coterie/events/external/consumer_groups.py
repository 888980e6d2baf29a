"""A node's membership in one of the broker's consumer groups, which other programs may share.

The broker's assignment takes the place of the group's plan. Everything else stays: a node still needs the
owner entry of a partition, and commits its progress to the Store together with the handler's effects.

The broker gets a marked copy of the cursor's offset. An offset without that mark comes from another client or
from a reset, and overrides the cursor (`Cursor.moved_to`). The consumer replaces it by a marked one before
any handler runs, so it overrides the cursor only once.
"""

import asyncio
import logging
from functools import partial
from typing import Any, NamedTuple, NoReturn

import msgspec

from coterie.engines.api.external import ConsumerGroup, PartitionId
from coterie.errors import CoterieError, InvalidConfiguration

from ..partitions.groups import Groups
from ..topic import Subscription
from .log import ExternalLog

_log = logging.getLogger("coterie.topics")

_COMMIT_S = 1.0
"""The shortest time between two periodic commits of a group's offsets."""
_RELEASE_S = 10.0
"""How long an outage of the Store, or a handler's thread, may hold up a rebalance of the other programs."""


class _Subscribed(NamedTuple):
    subscription: Subscription[Any]
    log: ExternalLog


class Assignment(msgspec.Struct, eq=False):
    """A partition, from when the broker assigns it to this node until the broker revokes it.

    Nobody else can commit its offset meanwhile. So a consumer reports only to the assignment under which it
    has read the offset, and cannot overwrite a foreign one that it has not seen.
    """

    changed: asyncio.Event
    offset: int | None = None
    """The offset of the saved cursor."""
    committed: int | None = None
    """The offset that the broker has confirmed."""
    is_revoked: bool = False

    def report(self, offset: int) -> None:
        """Have `offset` committed soon."""
        self.offset = offset
        if offset != self.committed:
            self.changed.set()


class GroupMember:
    """One member of a consumer group, for all topics to which the app subscribes under the group's name."""

    def __init__(self, name: str, group: ConsumerGroup) -> None:
        self.name: str = name
        self.group: ConsumerGroup = group
        self.topics: dict[str, _Subscribed] = {}
        """The group's subscriptions, by the name of their topic on the broker."""
        self.has_joined: bool = False
        self._assignments: dict[PartitionId, Assignment] = {}
        self._assigned = asyncio.Event()
        self._changed = asyncio.Event()
        self._committing = asyncio.Lock()

    def add(self, subscription: Subscription[Any], log: ExternalLog) -> None:
        """Add a subscription, before `run`."""
        topic = log.external.name
        if topic in self.topics:
            other = self.topics[topic].subscription
            raise InvalidConfiguration(
                f"{other!r} and {subscription!r} share their offsets in {topic!r}",
                hint="use different groups, or one topic whose type is a union",
            )
        self.topics[topic] = _Subscribed(subscription, log)
        log.groups[subscription.name] = self.group

    async def run(self, groups: Groups) -> None:
        """Take and release partitions as the broker assigns and revokes them, until cancelled."""
        try:
            await self.group.join(sorted(self.topics), partial(self._rebalance, groups))
        finally:
            self._assignments.clear()
            self._assign(groups, frozenset())

    async def _rebalance(self, groups: Groups, partitions: frozenset[PartitionId]) -> None:
        self.has_joined = True
        revoked = self._assignments.keys() - partitions
        for each in revoked:
            self._assignments[each].is_revoked = True
        for each in partitions:
            self._assignments.setdefault(each, Assignment(self._changed))
        self._assigned.set()
        leaving = self._assign(groups, partitions)
        if not revoked:
            return
        if leaving:
            handover_s = max(each.subscription.handover_s for each in self.topics.values())
            await asyncio.wait(leaving, timeout=handover_s + _RELEASE_S)
        await self.commit_before_handover()
        for each in revoked:
            self._assignments.pop(each, None)

    def _assign(self, groups: Groups, partitions: frozenset[PartitionId]) -> list[asyncio.Task[None]]:
        """Pass an assignment on to `groups`, and return the tasks of the consumers that have to stop."""
        leaving = []
        for topic, (subscription, _) in self.topics.items():
            numbers = frozenset(number for name, number in partitions if name == topic)
            leaving += groups.assign(subscription.name, numbers)
        return leaving

    async def assignment_of(self, subscription: Subscription[Any], partition: int) -> Assignment:
        """Return a partition's current assignment, waiting until it has one."""
        [topic] = (name for name, each in self.topics.items() if each.subscription is subscription)
        while True:
            found = self._assignments.get((topic, partition))
            if found is not None and not found.is_revoked:
                return found
            self._assigned.clear()
            await self._assigned.wait()

    async def keep_committing(self) -> NoReturn:
        """Commit the offsets that consumers report, until cancelled."""
        while True:
            self._changed.clear()
            await self.commit()
            await asyncio.sleep(_COMMIT_S)
            await self._changed.wait()

    async def commit(self) -> None:
        """Commit all offsets that have changed, in one request."""
        async with self._committing:
            assignments = dict(self._assignments)
            offsets = {}
            for (topic, number), each in assignments.items():
                if each.offset is not None and each.offset != each.committed:
                    each.committed = None  # The request may take effect although it fails.
                    offsets[topic, number] = await self.topics[topic].log.marked(each.offset)
            if offsets:
                await self.group.commit(offsets)
            for partition, sent in offsets.items():
                assignments[partition].committed = sent.offset

    async def commit_before_handover(self, timeout_s: float | None = None) -> None:
        """Like `commit`, but only log a failure. Coterie's nodes continue at the cursor anyway."""
        try:
            async with asyncio.timeout(timeout_s):
                await self.commit()
        except (CoterieError, TimeoutError) as error:
            text = "committing the offsets of the group %r failed, so other clients may repeat events: %s"
            _log.warning(text, self.name, str(error) or "the broker did not respond")
