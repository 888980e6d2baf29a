"""How far behind the groups of a topic are, for `coterie topics` and for metrics."""

import asyncio
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn

import msgspec

from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.concurrency.background import Background
from coterie._core.effects.stalls import Stall
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Bounds
from coterie._core.storage.reading import read_all
from coterie._core.telemetry.metrics import Family, gauges
from coterie.errors import CoterieError

from ..consuming.consumer import Consumer
from ..consuming.progress import GroupProgress
from ..partitions.groups import Groups, Ownership
from ..publishing.publisher import Publisher
from ..storage.keys import TopicKeys
from ..storage.positions import count_events
from ..topic import BaseTopic, Subscription

_SAMPLE_S = 10.0
_LABELS = ("group", "topic", "partition")


class PartitionFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a group in one partition, as its consumer has last saved it."""

    partition: int
    offset: int
    """The group has handled all events below this offset."""
    position: int
    open: int
    """How many events below `position` the group has read but not finished."""
    end: int
    lag: int
    """How many events of this partition the group has yet to handle."""
    oldest_s: float | None
    """The age of the oldest unhandled event, or None if there is none."""
    expired: bool
    """Whether retention has deleted events that the group has not handled."""
    node: str | None
    wait: Stall | None = None
    """What a handler waits for without using attempts, since when, and the last error."""


class GroupFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a group in all partitions of a topic."""

    group: str
    lag: int
    oldest_s: float | None
    handled_per_s: float | None = None
    partitions: list[PartitionFacts]


class TopicFacts(msgspec.Struct, frozen=True, kw_only=True):
    """A topic's statistics: its size, its publish rate, and the progress of its consumer groups."""

    topic: str
    events: int
    published_per_s: float | None = None
    partitions: list[Bounds]
    groups: list[GroupFacts]


async def facts_of(runtime: Runtime, topic: BaseTopic[Any]) -> TopicFacts:
    """Read a topic's statistics. They include groups that are no longer declared but still have a cursor."""
    publisher = runtime.bindings[Publisher, topic]
    await publisher.create()
    names = {each.group for each in runtime.app.declared(Subscription).values() if each.topic is topic}
    for entry in await read_all(runtime.ports.store, TopicKeys(runtime.app.name).cursors):
        _, group, of, _ = entry.key.rsplit("/", 3)
        if of == topic.name:
            names.add(group)
    partitions = range(topic.partitions)
    groups = []
    bounds = await asyncio.gather(*(publisher.log.bounds(publisher.name, each) for each in partitions))
    for group in sorted(names):
        found = await asyncio.gather(*(_partition(runtime, topic, group, each) for each in partitions))
        oldest_s = max((each.oldest_s for each in found if each.oldest_s is not None), default=None)
        lag = sum(each.lag for each in found)
        groups.append(GroupFacts(group=group, lag=lag, oldest_s=oldest_s, partitions=found))
    events = sum(count_events(each.first, each.next) for each in bounds)
    return TopicFacts(topic=topic.name, events=events, partitions=bounds, groups=groups)


async def _partition(runtime: Runtime, topic: BaseTopic[Any], group: str, partition: int) -> PartitionFacts:
    publisher = runtime.bindings[Publisher, topic]
    store = runtime.ports.store
    keys = TopicKeys(runtime.app.name)
    unit = f"{group}/{topic.name}"
    declared = runtime.app.declared(Subscription).get(unit)
    cursor, bounds, lag = await publisher.backlog(unit, partition, declared.start if declared else "earliest")
    oldest = None
    if lag:
        oldest = (await publisher.log.read(publisher.name, partition, cursor.committed, limit=1)).records
    owner = await store.get(keys.owner(unit, partition))
    names = {each.id.encode(): each.name for each in runtime.block(MembershipBlock).members}
    return PartitionFacts(
        partition=partition,
        offset=cursor.committed,
        position=cursor.position,
        open=cursor.unfinished,
        end=bounds.next,
        lag=lag,
        oldest_s=round(max(0.0, runtime.ports.clock.time() - oldest[0].time), 3) if oldest else None,
        expired=cursor.committed < bounds.first,
        node=None if owner is None else names.get(owner.value, owner.value.decode()),
        wait=cursor.stall,
    )


def with_rates(before: TopicFacts, after: TopicFacts, seconds: float) -> TopicFacts:
    """Return the statistics `after`, with publish and handling rates over the `seconds` since `before`."""
    earlier = {each.group: each for each in before.groups}
    groups = []
    for group in after.groups:
        handled = 0
        for old, new in zip(earlier.get(group.group, group).partitions, group.partitions, strict=False):
            handled += count_events(old.position, new.position) + old.open - new.open
        groups.append(msgspec.structs.replace(group, handled_per_s=round(max(0, handled) / seconds, 1)))
    ends = zip(before.partitions, after.partitions, strict=False)
    published = sum(count_events(old.next, new.next) for old, new in ends)
    return msgspec.structs.replace(after, published_per_s=round(published / seconds, 1), groups=groups)


def progress_of(owner: Ownership) -> GroupProgress | None:
    """Return the in-memory progress of a partition's consumer, or None if no consumer is running on it."""
    return owner.worker.progress if isinstance(owner.worker, Consumer) else None


class _Sample(NamedTuple):
    labels: tuple[str, ...]
    facts: PartitionFacts


class LagMetrics:
    """The lag of the partitions that a node owns.

    Sampling costs reads. So until the first scrape, it leaves out partitions whose consumer is idle.
    """

    def __init__(self, groups: Groups, background: Background) -> None:
        self._groups = groups
        self._background = background
        self._scraped = False
        self._sampling: asyncio.Task[None] | None = None
        self._sampled: dict[str, _Sample] = {}
        """The latest lag sample of each owned partition, by the Store key of its owner entry."""

    def collect(self) -> Iterable[Family]:
        """Yield the latest lag samples as gauges."""
        self._scraped = True
        owned = self._latest().values()
        events = {labels: facts.lag for labels, facts in owned}
        yield gauges("coterie_group_lag_events", "Events that a group has yet to handle.", _LABELS, events)
        ages = {labels: facts.oldest_s or 0 for labels, facts in owned}
        yield gauges("coterie_group_lag_seconds", "The age of the oldest unhandled event.", _LABELS, ages)

    def by_subscription(self) -> Counter[str]:
        """Return how many events each subscription has yet to handle in this node's partitions."""
        lag: Counter[str] = Counter()
        for key, (_, facts) in self._latest().items():
            lag[self._groups.owned[key].unit] += facts.lag
        return lag

    def _latest(self) -> dict[str, _Sample]:
        if self._sampling is None and not self._groups.leaving:
            self._sampling = self._background.run("sampling the lag of groups", self._keep_sampling)
        return {key: sample for key, sample in self._sampled.items() if key in self._groups.owned}

    async def _keep_sampling(self) -> NoReturn:
        runtime = self._groups.runtime
        subscriptions = runtime.app.declared(Subscription)
        while True:
            sampled: dict[str, _Sample] = {}
            for key, owner in tuple(self._groups.owned.items()):
                progress = progress_of(owner)
                wanted = self._scraped or progress is None or progress.count
                each = subscriptions.get(owner.unit)
                if wanted and each is not None:
                    with suppress(CoterieError):  # A missing sample is better than a stale one.
                        facts = await _partition(runtime, each.topic, each.group, owner.partition)
                        sampled[key] = _Sample((each.group, each.topic.name, str(owner.partition)), facts)
            self._sampled = sampled
            await asyncio.sleep(_SAMPLE_S)
