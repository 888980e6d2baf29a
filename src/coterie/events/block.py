"""What a node does with topics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from coterie.errors import Unsupported
from coterie._core.kernel import Block, Declarations, NodeConfig, Requirement, Runtime
from coterie._core.kernel.partitions.groups import Groups, Ownership, Unit, Worker
from coterie._core.kernel.telemetry import Counter, Family, Key, Meter, Reading, gauge
from coterie._core.ports import Queue
from coterie._core.ports.background import Background
from coterie._core.ports.codec import fingerprint
from coterie._core.ports.external import ExternalTopic
from coterie._core.ports.store import Entry
from coterie._core.ports.usage import Usage, queues_of
from .checkpoints import fix_start
from .consumer import Consumer
from .delegation import assist
from .external import ExternalLog
from .facts import LagMetrics, progress_of
from .handling import Handler
from .keys import INBOX, RELAY, Keys
from .log_clock import LogClock
from .native import NativeConsumer, NativeGroup
from .publishing import IDS_S, Publisher
from .queues import Inbox, sending_topic
from .relay import Relay
from .sweeping import Sweeper
from .topic import Subscription, Topic
from .views import View, check_version, coordinator_unit

__all__ = ["TopicBlock"]

_SAVE_S = 1.0
"""How much of a shutdown is reserved for saving the cursors."""


def _external(
    runtime: Runtime, topics: Iterable[Topic[Any]]
) -> tuple[dict[Topic[Any], ExternalTopic], dict[Topic[Any], Topic[Any]]]:
    """Return the log of each external topic and, for each topic on a queue, the topic that sends to it."""
    logs, sending = {}, {}
    for topic in topics:
        found = runtime.ports.external.get(topic.name)
        if isinstance(found, Queue):
            sending[topic], sender = sending_topic(runtime, topic, found)
            logs[sending[topic]] = sender
        elif found is not None:
            logs[topic] = found
    return logs, sending


def _unit(name: str, topic: Topic[Any], work: Callable[[Ownership], Worker], **options: Any) -> Unit:
    """Return a unit with the partitions of `topic`."""
    return Unit(name, topic.partitions, work, growing=lambda: topic.partitions, **options)


class TopicBlock(Block):
    """Publishes events, and lets the groups of this node handle them."""

    name = "topics"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._keys = Keys(runtime.app.name)
        self._publishers: dict[Topic[Any], Publisher] = {}
        self._native: dict[Subscription[Any], NativeGroup] = {}
        self._groups: Groups | None = None
        self._lag: LagMetrics | None = None
        self._background = Background(runtime.ports.entropy.random)
        self._events = Counter(
            "coterie_events_total",
            "Events by group and topic: handled, failed, dead, lost.",
            ("group", "event"),
        )

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        for name in app.declared(Topic):
            yield Requirement(what=f"the topic {name!r} of the app {app.name!r}", several_keys=True)

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        return IDS_S if entry.key.startswith((Keys(app).ids, Keys(app).journals)) else 0.0

    async def open(self) -> None:
        runtime = self.runtime
        topics = [each for topic in runtime.app.declared(Topic).values() for each in topic.with_dead_letters]
        if runtime.ports.log is None:
            raise Unsupported(
                f"the app {runtime.app.name!r} declares topics, and the engine keeps no events",
                hint="add one that does: etcd+postgres, for instance",
            )
        logs, sending = _external(runtime, topics)
        topics = [*sending.values(), *topics]
        for topic in topics:
            sender = self._publishers[sending[topic]] if topic in sending else None
            publisher = Publisher(runtime, self._keys, topic, logs.get(topic), sender)
            self._publishers[topic] = runtime.bindings[Publisher, topic] = publisher
            if isinstance(publisher.log, ExternalLog):
                await publisher.log.open()
        views = runtime.app.declared(View).values()
        for view in views:
            view.tables.bind(runtime)
        if runtime.node:
            subscriptions = runtime.app.declared(Subscription).values()
            for subscription in subscriptions:
                runtime.bindings[Meter, subscription] = Meter("group")
                for event in ("dead", "lost"):  # From 0, so that an alert sees the first one.
                    self._events.add((subscription.name, event), 0)
            self._native = {each: NativeGroup(runtime, each) for each in subscriptions if each.native}
            log_clock = LogClock(runtime, runtime.ports.log)
            units = [
                *(self._relays(each, log_clock) for each in topics),
                *(
                    _unit(
                        each.name,
                        each.topic,
                        partial(self._consume, each),
                        handover_s=each.handover_s,
                        planned=not each.native,
                    )
                    for each in subscriptions
                ),
                *(coordinator_unit(runtime, view) for view in views),
                *self._inboxes(sending),
            ]
            self._groups = Groups(runtime, self._keys, {unit.name: unit for unit in units})
            self._lag = LagMetrics(self._groups, self._background)
            runtime.schemas = {each.name: fingerprint(each.codec.info) for each in topics}
            runtime.subscriptions = tuple(unit.name for unit in units)
            for subscription in subscriptions:
                if subscription.delegates:
                    assist(runtime, Handler(runtime, subscription, self._events))

    def _inboxes(self, topics: Iterable[Topic[Any]]) -> Iterable[Unit]:
        """Yield an inbox for each of these topics that has a subscriber. The others only send."""
        for topic in topics:
            if groups := [
                each for each in self.runtime.app.declared(Subscription).values() if each.topic is topic
            ]:
                yield Unit(
                    f"{INBOX}/{topic.name}",
                    1,
                    partial(Inbox, self.runtime, publisher=self._publishers[topic], groups=groups),
                )

    def _relays(self, topic: Topic[Any], log_clock: LogClock) -> Unit:
        publisher = self._publishers[topic]
        relay = partial(Relay, self.runtime, topic=topic, publisher=publisher, log_clock=log_clock)
        return Unit(
            f"{RELAY}/{topic.name}", topic.partitions, relay, growing=lambda: publisher.routing.layout.base
        )

    def _consume(self, subscription: Subscription[Any], owner: Ownership) -> Worker:
        handler = Handler(self.runtime, subscription, self._events)
        consumer = Consumer(self.runtime, owner, handler, self._publishers[subscription.topic])
        return (
            NativeConsumer(self.runtime, self._native[subscription], owner, consumer)
            if subscription.native
            else consumer
        )

    async def prepare(self) -> None:
        # Before the node joins: one that cannot start must not be given partitions.
        await self.runtime.with_engine(self._prepare)

    async def _prepare(self) -> None:
        runtime = self.runtime
        for publisher in self._publishers.values():
            await publisher.create()
        for view in runtime.app.declared(View).values():
            await check_version(runtime, view)
        for topic, publisher in self._publishers.items():
            if publisher.routing.layout.partitions < topic.declared_partitions:
                await publisher.create(grow=True)
        for each in runtime.app.declared(Subscription).values():
            await fix_start(runtime, each, self._publishers[each.topic])

    async def run(self) -> None:
        if self._groups is not None:
            await self.runtime.with_engine(self._groups.start)
            for each, group in self._native.items():
                self._background.run(f"the broker's group {each.name}", partial(group.run, self._groups))
            outboxes = {topic.name: publisher.outbox for topic, publisher in self._publishers.items()}
            sweeper = Sweeper(self.runtime, self._keys, outboxes)
            self._background.run("sweeping the outboxes", sweeper.sweep)
            self._background.run("the layouts of topics", sweeper.follow_layouts)

    async def retire(self) -> None:
        if self._groups is not None:  # Its handlers get the time of the drain, not that of a handover.
            self._groups.leaving = True

    async def drain(self, timeout_s: float) -> None:
        if self._groups is not None:
            await self._groups.retire(max(timeout_s / 2, timeout_s - _SAVE_S))

    async def leave(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_SAVE_S):
                await self.drain(0.0)  # Even without a drain, what was done must not be delivered again.
        await self.close()

    async def close(self) -> None:
        if self._groups is not None:
            await self._groups.close()
        await self._background.stop()
        for publisher in self._publishers.values():
            await publisher.tail.close()
            await publisher.close()
            if isinstance(publisher.log, ExternalLog):
                await publisher.log.close()

    def readings(self) -> Iterable[tuple[Key, Reading]]:
        for topic, publisher in self._publishers.items():
            yield ("topic", topic.name), publisher.meter.reading()
        if self._lag is not None:
            lag = self._lag.by_subscription()
            for name, each in self.runtime.app.declared(Subscription).items():
                meter = self.runtime.bindings[Meter, each]
                yield ("group", each.group, each.topic.name), meter.reading(lag[name])

    def queues(self) -> Iterable[Usage]:
        yield from queues_of(*self._publishers.values())
        for owner in () if self._groups is None else self._groups.owned.values():
            if (progress := progress_of(owner)) is not None:
                yield Usage("consumer", owner.unit, progress.load, 1)

    def collect(self) -> Iterable[Family]:
        if self._groups is not None and self._lag is not None:
            yield self._events.family()
            yield from self._lag.collect()
            yield gauge("coterie_partitions", "Partitions that this node works on.", len(self._groups.owned))

    def status(self) -> Mapping[str, Any]:
        return {} if self._groups is None else {"partitions": len(self._groups.owned)}
