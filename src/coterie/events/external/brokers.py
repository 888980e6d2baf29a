"""`Brokers`: opens a node's external topics, checks its rights on them, and joins their consumer groups.

A node refuses to start if a broker says that a topic or a right is missing. If the broker does not respond,
the node starts anyway, and only the work on its topics waits.
"""

import asyncio
import logging
from collections.abc import Coroutine, Iterable, Iterator
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, NoReturn

from coterie._core.concurrency.background import Background, cancel_and_wait
from coterie._core.effects.outages import OUTAGES
from coterie._core.effects.stalls import StalledWork, stalled_tasks
from coterie._core.engines import find_engine, load_reference
from coterie._core.kernel.runtime import Runtime
from coterie.engines.api.external import ConsumerGroup, ExternalTopic, OpenTopic, SharedClients
from coterie.engines.api.queue import ExternalQueue
from coterie.errors import CoterieError, InvalidConfiguration, PermissionDenied, Unsupported

from ..consuming.checkpoints import store_start_offsets
from ..partitions.groups import Groups
from ..publishing.publisher import Publisher
from ..topic import BaseTopic, Subscription, Topics
from .consumer_groups import GroupMember
from .log import ExternalLog
from .upgrade import adopt_private_groups, check_private_groups

_log = logging.getLogger("coterie.topics")

_NODE_WAIT_S = 10.0
"""How long a starting node waits for brokers and registries. A refused login shows only after about 6 s."""
_CLIENT_WAIT_S = 2.0
"""How long any other process waits. It may never use the topics."""
_LAST_COMMIT_S = 5.0
"""How long a broker that is down may delay a node's shutdown with the last commit."""
_REFRESH_S = 30.0
"""How often a broker is asked for a topic's partitions and the client's rights."""


class Brokers:
    """The external topics of one node or connection. It has none in a test that does not ask for them."""

    def __init__(self, runtime: Runtime) -> None:
        self.topics: dict[BaseTopic[Any], ExternalTopic] = {}
        self.queues: dict[BaseTopic[Any], ExternalQueue] = {}
        self.members: dict[Subscription[Any], GroupMember] = {}
        """The member of each subscription that is one of a broker's consumer groups."""
        self._runtime = runtime
        self._subscriptions = runtime.app.declared(Subscription).values()
        self._logs: dict[BaseTopic[Any], ExternalLog] = {}
        self._by_group: dict[ConsumerGroup, GroupMember] = {}
        self._prepared: set[GroupMember] = set()
        self._memberships: list[asyncio.Task[None]] = []
        self._resources = AsyncExitStack()
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=5.0)

    def create_clients(self) -> None:
        """Fill `topics` and `queues`, without connecting."""
        clients = SharedClients()
        self._resources.push_async_callback(clients.close)
        for topic in self._runtime.app.state(Topics).values():
            if not topic.at:
                continue
            engine = find_engine(topic.at)
            if not engine.open_topic:
                raise Unsupported(f"{topic!r}: external topics on {engine.name} cannot be read")
            topic.format.adapt(engine)
            if not self._runtime.ports.uses_brokers:
                continue
            open_topic: OpenTopic = load_reference(engine, engine.open_topic)
            opened = open_topic(topic.at, settings=topic.settings, clients=clients)
            if isinstance(opened, ExternalQueue):
                self.queues[topic] = opened
                self._resources.push_async_callback(opened.close)
            else:
                self.topics[topic] = opened

    async def connect(self) -> None:
        """Look up the topics and their schemas, because a transaction cannot wait for them.

        The topics must have their publishers by now. On a node, this raises the errors of `check`.
        """
        runtime = self._runtime
        if not runtime.ports.uses_brokers:
            return
        topics = runtime.app.state(Topics).values()
        for topic in topics:
            log = runtime.bindings[Publisher, topic].sender.external
            if log is not None:
                self._logs[topic] = log
                await runtime.with_engine(log.recall)
        self._create_members()
        lookups: list[Coroutine[None, None, object]] = [_fetch_schemas(each) for each in topics]
        if runtime.node:
            lookups += [self._check_topic(each) for each in self._logs]
            lookups += [self._prepare_at_start(each) for each in self._by_group.values()]
        else:
            lookups += [each.describe() for each in self._logs.values()]
        await self._wait_briefly(lookups)
        for topic, log in self._logs.items():
            lookup = partial(_keep_describing, log, is_on_node=bool(runtime.node))
            self._background.run(_lookup_of(topic), lookup)

    def stalled(self) -> Iterator[StalledWork]:
        """Yield the subscriptions whose broker is gone. Its client hides that: a read just finds nothing."""
        failing = {each.name: each for each in self._background.failing()}
        now = self._runtime.ports.clock.time()
        for subscription in self._subscriptions:
            if lookup := failing.get(_lookup_of(subscription.topic)):
                reading = lookup._replace(name=f"the subscription {subscription.name}")
                yield from stalled_tasks([reading], now, "topics", "TARGET", subscription.topic.name)

    def _create_members(self) -> None:
        for subscription in self._subscriptions:
            # A view counts every event itself, so it never shares a group.
            if subscription.topic in self.topics and subscription._gives != "range":
                log = self._logs[subscription.topic]
                group = log.external.group(subscription.group)
                member = self._by_group.setdefault(group, GroupMember(subscription.group, group))
                member.add(subscription, log)
                self.members[subscription] = member

    async def _wait_briefly(self, lookups: Iterable[Coroutine[None, None, object]]) -> None:
        """Run lookups concurrently for a limited time. On a node, raise the first error that is no outage."""
        tasks = [asyncio.create_task(each) for each in lookups]
        if not tasks:
            return
        try:
            await asyncio.wait(tasks, timeout=_NODE_WAIT_S if self._runtime.node else _CLIENT_WAIT_S)
        finally:
            await cancel_and_wait(tasks)
        if not self._runtime.node:
            return
        problems = set()
        for task in tasks:
            try:
                task.result()
            except (asyncio.CancelledError, *OUTAGES) as error:
                problems.add(str(error) or f"no response within {_NODE_WAIT_S:g} s")
        if problems:
            _log.warning("the node starts although a broker or registry is unavailable: %s", min(problems))

    async def check(self, topic: BaseTopic[Any]) -> None:
        """Raise if an external topic's broker is unavailable, or lacks something that the app needs."""
        if topic in self._logs:
            await self._check_topic(topic)
        for subscription, member in self.members.items():
            if subscription.topic is topic:
                await self._check_group(member)

    async def _check_topic(self, topic: BaseTopic[Any]) -> None:
        log = self._logs[topic]
        is_read = any(each.topic is topic for each in self._subscriptions)
        found = await log.describe()
        if is_read and not found.may_read:
            raise log.missing_right("Read")
        if is_read and topic in self.queues:
            await self.queues[topic].check(receives=True)
        if any(each.dead_letter is topic for each in self._subscriptions):
            log.check_writable()

    async def _check_group(self, member: GroupMember) -> None:
        await member.group.committed((min(member.topics), 0))  # This fails without rights on the group.
        await check_private_groups(self._runtime, member)

    async def _prepare(self, member: GroupMember) -> None:
        await asyncio.gather(*(each.log.describe() for each in member.topics.values()))
        await self._check_group(member)
        for subscription, _ in member.topics.values():
            publisher = self._runtime.bindings[Publisher, subscription.topic]
            await store_start_offsets(self._runtime, subscription, publisher)

    async def _prepare_at_start(self, member: GroupMember) -> None:
        await self._prepare(member)
        self._prepared.add(member)

    def join(self, groups: Groups) -> None:
        """Join the consumer groups in the background."""
        for member in self._by_group.values():
            self._background.run(f"committing the offsets of {member.name}", member.keep_committing)
        follow_fitness = partial(self._follow_fitness, groups)
        self._runtime.fitness_followers += (follow_fitness,)
        follow_fitness()

    def _follow_fitness(self, groups: Groups) -> None:
        """Be a member only while the node can work, so that the broker gives its partitions to others."""
        for task in self._memberships:
            task.cancel()
        self._memberships.clear()
        if self._runtime.is_unfit or groups.leaving:
            return
        for member in self._by_group.values():
            join = partial(self._join, member, groups)
            self._memberships.append(self._background.run(f"the consumer group {member.name}", join))

    async def _join(self, member: GroupMember, groups: Groups) -> None:
        is_starting = member in self._prepared
        self._prepared.discard(member)
        if not is_starting and not member.has_joined:
            await self._prepare(member)
        await adopt_private_groups(self._runtime, member)
        try:
            await member.run(groups)
        except (InvalidConfiguration, PermissionDenied) as error:
            # Only joining shows a wrong assignment strategy, or that the group grants Describe but not Read.
            if member.has_joined or not is_starting:
                raise
            self._runtime.fail(error)

    async def leave(self) -> None:
        """Commit the last offsets and leave the groups, once the consumers have stopped."""
        await asyncio.gather(
            *(each.commit_before_handover(_LAST_COMMIT_S) for each in self._by_group.values())
        )
        await self._background.stop()

    async def close(self) -> None:
        """Stop, and close all clients. Idempotent."""
        async with self._resources:
            await self._background.stop()


async def _fetch_schemas(topic: BaseTopic[Any]) -> None:
    with suppress(CoterieError):  # The app may only read. If it publishes, it gets the error then.
        await topic.format.prepare()


def _lookup_of(topic: BaseTopic[Any]) -> str:
    return f"looking up {topic.name} on its broker"


async def _keep_describing(log: ExternalLog, *, is_on_node: bool) -> NoReturn:
    """Look up a topic regularly. A node repeats a failed lookup at once, so that its wait stays visible."""
    if not is_on_node:
        await log.locate()
        await asyncio.sleep(_REFRESH_S)
    while True:
        await log.describe()
        await asyncio.sleep(_REFRESH_S)
