"""The extension that runs topics on a node: publishers, outbox relays, consumer groups and views."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from coterie import NodeConfig
from coterie._core.codec.descriptions import fingerprint
from coterie._core.concurrency.background import Background
from coterie._core.effects.stalls import StalledWork
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.requirement import Requirement
from coterie._core.kernel.runtime import Runtime
from coterie._core.node.extensions import Extension
from coterie._core.ports.store import ChangeBatch, Entry
from coterie._core.ports.usage import Usage, queues_of
from coterie._core.storage.reading import follow
from coterie._core.telemetry.metrics import Counter, Family, gauge
from coterie._core.telemetry.red import Key, Meter, Reading, WorkKind
from coterie._ops.doctor.checks import DoctorCheck, Finding
from coterie._ops.doctor.diagnosis import Facts
from coterie.engines.api.external import ExternalTopic
from coterie.errors import Unsupported

from .consuming.checkpoints import store_start_offsets
from .consuming.consumer import Consumer
from .consuming.handling import EventHandler
from .external.brokers import Brokers
from .external.queues import Inbox, sending_topic
from .ops.doctor import CHECKS, examine
from .ops.facts import LagMetrics, progress_of
from .partitions.groups import Groups, Ownership, Unit, Worker
from .publishing.publisher import IDS_S, PUBLISHES, Publisher
from .publishing.relay import TopicRelay
from .publishing.sweeping import Sweeper
from .storage.keys import INBOX, RELAY, TopicKeys
from .storage.retention import LogClock
from .testing import unrelayed
from .topic import BaseTopic, Subscription, Topics
from .views import Views, check_version, coordinator_unit
from .views.coordinator import ViewCoordinator

_DELIVERIES = WorkKind(
    name="group",
    title="Deliveries",
    pending_title="Events behind",
    labels=("group", "topic"),
    count=("coterie_deliveries_total", "Attempts to handle an event."),
    errors=("coterie_delivery_errors_total", "Attempts in which the handler failed."),
    duration=("coterie_delivery_duration_seconds", "How long handlers took."),
)

_SAVE_S = 1.0
"""The part of the shutdown timeout that is reserved for saving the consumers' cursors."""


class TopicBlock(Extension):
    """The extension that publishes events and runs this node's share of the consumer groups."""

    name = "topics"
    order = 50
    commands: ClassVar[tuple[str, ...]] = (f"{__package__}.ops.admin", f"{__package__}.ops.cli")
    console: ClassVar[Path] = Path(__file__).with_name("console")
    checks: ClassVar[Mapping[str, DoctorCheck]] = CHECKS
    work: ClassVar[tuple[WorkKind, ...]] = (PUBLISHES, _DELIVERIES)

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._keys = TopicKeys(runtime.app.name)
        self._publishers: dict[BaseTopic[Any], Publisher] = {}
        self._brokers = Brokers(runtime)
        self._groups: Groups | None = None
        self._lag: LagMetrics | None = None
        self._background = Background(runtime.ports.entropy.random)
        self._events = Counter(
            "coterie_events_total",
            "Events by group and topic: handled, failed, dead, skipped, lost.",
            ("group", "event"),
        )

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        for name in app.state(Topics):
            yield Requirement(what=f"the topic {name!r} of the app {app.name!r}", several_keys=True)

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        return IDS_S if entry.key.startswith((TopicKeys(app).ids, TopicKeys(app).journals)) else 0.0

    async def open(self) -> None:
        runtime = self.runtime
        if runtime.ports.log is None:
            raise Unsupported(
                f"the app {runtime.app.name!r} declares topics, but the engine cannot store events",
                hint="add an engine with a Log, such as etcd+postgres",
            )
        self._brokers.create_clients()
        self._create_publishers()
        await self._brokers.connect()
        topics = list(self._publishers)
        views = runtime.app.state(Views).values()
        for view in views:
            view._tables.bind(runtime)
        if runtime.node:
            subscriptions = runtime.app.declared(Subscription).values()
            for subscription in subscriptions:
                runtime.bindings[Meter, subscription] = Meter(_DELIVERIES)
                for event in ("dead", "lost"):  # Start at 0, so that an alert detects the first increase.
                    self._events.add((subscription.name, event), 0)
            log_clock = LogClock(runtime, runtime.ports.log)
            units = [
                *(self._relays(each, log_clock) for each in topics),
                *(self._consumers(each) for each in subscriptions),
                *(coordinator_unit(runtime, view) for view in views),
                *self._inboxes(),
            ]
            self._groups = Groups(runtime, self._keys, {unit.name: unit for unit in units})
            self._lag = LagMetrics(self._groups, self._background)
            runtime.versions |= {f"the topic {each.name}": fingerprint(each._codec.info) for each in topics}
            runtime.units += tuple(unit.name for unit in units)

    def _create_publishers(self) -> None:
        runtime = self.runtime

        def add(topic: BaseTopic[Any], external: ExternalTopic | None, sender: Publisher | None) -> Publisher:
            publisher = Publisher(runtime, self._keys, topic, external, sender)
            self._publishers[topic] = runtime.bindings[Publisher, topic] = publisher
            return publisher

        for topic in runtime.app.state(Topics).values():
            queue = self._brokers.queues.get(topic)
            sender = None if queue is None else add(*sending_topic(runtime, topic, queue), None)
            add(topic, self._brokers.topics.get(topic), sender)
            add(topic.dead_letters, None, None)

    def _inboxes(self) -> Iterable[Unit]:
        """Yield an inbox for each queue-backed topic that has a subscriber. Other such topics only send."""
        subscriptions = self.runtime.app.declared(Subscription).values()
        for topic, queue in self._brokers.queues.items():
            groups = [each for each in subscriptions if each.topic is topic]
            if groups:
                publisher = self._publishers[topic]
                inbox = partial(Inbox, self.runtime, queue=queue, publisher=publisher, groups=groups)
                yield Unit(f"{INBOX}/{topic.name}", 1, inbox)

    def _relays(self, topic: BaseTopic[Any], log_clock: LogClock) -> Unit:
        publisher = self._publishers[topic]
        relay = partial(TopicRelay, self.runtime, topic=topic, publisher=publisher, log_clock=log_clock)
        return Unit(
            f"{RELAY}/{topic.name}",
            topic.partitions,
            relay,
            growing=lambda: publisher.routing.layout.base,
            title=f"the relay of the topic {topic.name}",
        )

    def _consumers(self, subscription: Subscription[Any]) -> Unit:
        topic = subscription.topic
        return Unit(
            subscription.name,
            topic.partitions,
            partial(self._consume, EventHandler(self.runtime, subscription, self._events)),
            handover_s=subscription.handover_s,
            growing=lambda: topic.partitions,
            planned=subscription not in self._brokers.members,
        )

    def _consume(self, handler: EventHandler, owner: Ownership) -> Worker:
        subscription = handler.subscription
        member = self._brokers.members.get(subscription)
        return Consumer(self.runtime, owner, handler, self._publishers[subscription.topic], member)

    async def prepare(self) -> None:
        # Do this before the node joins, so that a node that cannot start is never assigned partitions.
        await self.runtime.with_engine(self._prepare)

    async def _prepare(self) -> None:
        runtime = self.runtime
        for publisher in self._publishers.values():
            if publisher.external is None:
                await publisher.create()
        for view in runtime.app.state(Views).values():
            await check_version(runtime, view)
        for topic, publisher in self._publishers.items():
            if publisher.routing.layout.partitions < topic._declared_partitions:
                await publisher.create(grow=True)
        for each in runtime.app.declared(Subscription).values():
            if each not in self._brokers.members:
                await store_start_offsets(runtime, each, self._publishers[each.topic])

    async def run(self) -> None:
        if self._groups is not None:
            await self.runtime.with_engine(self._groups.start)
            self._brokers.join(self._groups)
            if self._brokers.topics:
                self._background.run("watching for replays", partial(self._follow_replays, self._groups))
            outboxes = {topic.name: publisher.outbox for topic, publisher in self._publishers.items()}
            sweeper = Sweeper(self.runtime, self._keys, outboxes)
            self._background.run("sweeping the outboxes", sweeper.sweep)
            self._background.run("the layouts of topics", sweeper.follow_layouts)

    async def _follow_replays(self, groups: Groups) -> None:
        def wake_consumers(batch: ChangeBatch) -> None:
            for change in batch.changes:
                owner = groups.owned.get(
                    self._keys.owners + change.key.removeprefix(self._keys.replay_signals)
                )
                if owner is not None and isinstance(owner.worker, Consumer):
                    owner.worker.on_replay()

        await follow(self.runtime.ports.store, self._keys.replay_signals, wake_consumers)

    async def retire(self) -> None:
        # Running handlers now get the drain timeout instead of the handover timeout.
        if self._groups is not None:
            self._groups.leaving = True

    async def drain(self, timeout_s: float) -> None:
        if self._groups is not None:
            await self._groups.retire(max(timeout_s / 2, timeout_s - _SAVE_S))
            await self._brokers.leave()

    async def leave(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_SAVE_S):
                # Save progress even without a drain, so that handled events are not redelivered.
                await self.drain(0.0)
        await self._stop()

    async def close(self) -> None:
        try:
            await self._stop()
        finally:
            await self._brokers.close()

    async def _stop(self) -> None:
        if self._groups is not None:
            await self._groups.close()
        await self._background.stop()
        for publisher in self._publishers.values():
            await publisher.tail.close()
            await publisher.close()

    def readings(self) -> Iterable[tuple[Key, Reading]]:
        for topic, publisher in self._publishers.items():
            yield (PUBLISHES.name, topic.name), publisher.meter.reading()
        if self._lag is not None:
            lag = self._lag.by_subscription()
            for name, each in self.runtime.app.declared(Subscription).items():
                meter = self.runtime.bindings[Meter, each]
                yield (_DELIVERIES.name, each.group, each.topic.name), meter.reading(lag[name])

    def queues(self) -> Iterable[Usage]:
        yield from queues_of(*self._publishers.values())
        if self._groups is None:
            return
        for owner in self._groups.owned.values():
            progress = progress_of(owner)
            if progress is not None:
                yield Usage("consumer", owner.unit, progress.load, 1)

    def _stalled(self) -> Iterable[StalledWork]:
        if self._groups is None:
            return
        for owner in self._groups.owned.values():
            if isinstance(owner.worker, (Consumer, ViewCoordinator)):
                yield from owner.worker.stalled()
        yield from self._groups.stalled()
        yield from self._brokers.stalled()

    def collect(self) -> Iterable[Family]:
        if self._groups is not None and self._lag is not None:
            yield self._events.family()
            yield from self._lag.collect()
            yield gauge("coterie_partitions", "Partitions that this node works on.", len(self._groups.owned))

    def status(self) -> Mapping[str, Any]:
        return {} if self._groups is None else {"partitions": len(self._groups.owned)}

    async def unfinished(self) -> Iterable[str]:
        found = await unrelayed(self.runtime)
        subscriptions = self.runtime.app.declared(Subscription).values()
        return found + [f"the events of {each.name}" for each in subscriptions if await each.lag()]

    def progress(self) -> float:
        return self._events.total()

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        return await examine(self.runtime, facts, self._brokers)
