"""What a node does with topics."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from ..errors import Unsupported
from ..ports.store import Entry
from ..runtime import Block, Declarations, NodeConfig, Requirement, Runtime
from ..telemetry import Counter, Family, gauge
from .consumer import Consumer
from .external import ExternalLog
from .groups import Groups, Ownership, Unit, Worker
from .handling import Handler
from .keys import RELAY, Keys
from .publishing import IDS_S, Publisher, relay_question
from .relay import Relay
from .subscription import Subscription
from .topic import Topic
from .views import View, coordinator_unit

__all__ = ["TopicBlock"]


class TopicBlock(Block):
    """Publishes events, and lets the groups of this node handle them. Without topics, it does nothing."""

    name = "topics"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._keys = Keys(runtime.app.name)
        self._publishers: dict[Topic[Any], Publisher] = {}
        self._groups: Groups | None = None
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
        return IDS_S if entry.key.startswith(Keys(app).ids) else 0.0

    async def open(self) -> None:
        runtime = self.runtime
        topics = [each for topic in runtime.app.declared(Topic).values() for each in topic.with_dead_letters]
        if topics and runtime.ports.log is None:
            raise Unsupported(
                f"the app {runtime.app.name!r} declares topics, and the engine keeps no events",
                hint="add one that does: etcd+nats, for instance",
            )
        for topic in topics:
            publisher = Publisher(runtime, self._keys, topic)
            self._publishers[topic] = runtime.bindings[topic] = publisher
            if isinstance(publisher.log, ExternalLog):
                await publisher.log.open()
        views = runtime.app.declared(View).values()
        for view in views:
            view.tables.bind(runtime)
        if topics and runtime.node:
            subscriptions = runtime.app.declared(Subscription).values()
            units = [
                *(
                    Unit(f"{RELAY}/{each.name}", each.partitions, partial(self._relay, each))
                    for each in topics
                ),
                *(
                    Unit(each.name, each.topic.partitions, partial(self._consume, each))
                    for each in subscriptions
                ),
                *(coordinator_unit(runtime, view) for view in views),
            ]
            self._groups = Groups(runtime, self._keys, {unit.name: unit for unit in units})
            runtime.subscriptions = tuple(unit.name for unit in units)

    def _relay(self, topic: Topic[Any], owner: Ownership) -> Worker:
        relay = Relay(owner, topic, self._publishers[topic])
        self.runtime.control.answer(relay_question(topic.name, owner.partition), relay.wake)
        return relay

    def _consume(self, subscription: Subscription[Any], owner: Ownership) -> Worker:
        handler = Handler(self.runtime, subscription, self._events)
        return Consumer(owner, handler, self._publishers[subscription.topic])

    async def run(self) -> None:
        if self._groups is not None:
            for publisher in self._publishers.values():
                await publisher.create()
            await self._groups.start()

    async def drain(self, timeout_s: float) -> None:
        if self._groups is not None:
            await self._groups.retire(timeout_s)

    async def leave(self) -> None:
        await self.close()

    async def close(self) -> None:
        if self._groups is not None:
            await self._groups.close()
        for publisher in self._publishers.values():
            await publisher.close()
            if isinstance(publisher.log, ExternalLog):
                await publisher.log.close()

    def collect(self) -> Iterable[Family]:
        if self._groups is not None:
            yield self._events.family()
            told = "Partitions that this node works on."
            yield gauge("coterie_partitions", told, len(self._groups.owned))

    def status(self) -> Mapping[str, Any]:
        return {} if self._groups is None else {"partitions": len(self._groups.owned)}
