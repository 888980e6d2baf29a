"""One of Kafka's own consumer groups, which other programs may share.

Offsets are read and written by consumers. The admin client's requests to a group's coordinator can crash the
process when a broker restarts: https://github.com/confluentinc/librdkafka/issues/4605 and 5040.
"""

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import closing

from confluent_kafka import (
    OFFSET_END,
    Consumer,
    ConsumerGroupState,
    KafkaError,
    KafkaException,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient

from coterie._core.concurrency.background import ignore_error
from coterie._core.concurrency.threads import Threads
from coterie.engines.api import CommittedOffset, GroupDescription, PartitionId, Rebalance
from coterie.errors import CoterieError, PermissionDenied, Unavailable

from .config import KafkaConfig, Options
from .errors import GONE, new_client, translated
from .pool import ClientPool
from .topics import TopicAdmin

_log = logging.getLogger("coterie.kafka")

_POLL_S = 0.05
_REQUEST_S = 5.0
_RETRY_S = 0.25
_LEAVE_S = 3.0
"""How long a member waits to leave its group. If the brokers are down, its session expires instead."""
_OF_ONE_TOPIC = {*GONE, KafkaError.TOPIC_AUTHORIZATION_FAILED}

_Request = Callable[[Consumer], list[TopicPartition]]


class KafkaGroup:
    """Implements `ConsumerGroup`. All requests need only the right Read on the group and its topics."""

    def __init__(self, config: KafkaConfig, admin: TopicAdmin, name: str) -> None:
        self._config = config
        self._admin = admin
        self._name = name
        self._member: _Member | None = None
        self._outsiders = ClientPool(
            lambda: _Outsider(config, name), max_clients=1, max_waiting=config.max_waiting
        )

    async def describe(self) -> GroupDescription:
        listed = await self._admin.request(AdminClient.list_consumer_groups)
        if listed.errors:
            raise Unavailable(
                f"Kafka at {self._config.server_name} cannot list its groups: {listed.errors[0]}"
            )
        states = [each.state for each in listed.valid if each.group_id == self._name]
        return GroupDescription(bool(states), any(each is not ConsumerGroupState.EMPTY for each in states))

    async def join(self, topics: Sequence[str], rebalance: Rebalance) -> None:
        await self._outsiders.close_idle()
        member = self._member = _Member(self._config, self._name, rebalance)
        thread = Threads(1, "kafka-group")
        polling = asyncio.wrap_future(thread.submit(member.run, topics))
        polling.add_done_callback(ignore_error)
        try:
            await asyncio.shield(polling)
        except KafkaException as error:
            raise self._translated(error.args[0]) from error
        finally:
            self._member = None
            member.stopped.set()
            thread.close()
            await asyncio.wait([polling], timeout=_LEAVE_S)

    async def committed(self, partition: PartitionId) -> CommittedOffset | None:
        asked = [TopicPartition(*partition)]
        time = asyncio.get_running_loop().time
        until = time() + _REQUEST_S
        while True:
            try:
                [found] = await self._send(
                    lambda consumer: consumer.committed(asked, _REQUEST_S), self._member
                )
            except Unavailable:  # The coordinator may be moving, or loading its offsets.
                if time() > until:
                    raise
                await asyncio.sleep(_RETRY_S)
            else:
                return CommittedOffset(found.offset, found.metadata or "") if found.offset >= 0 else None

    async def commit(self, offsets: Mapping[PartitionId, CommittedOffset]) -> None:
        if self._member is None:
            raise Unavailable(f"this node is not a member of the Kafka group {self._name!r}")
        await self._send(_commit_request(offsets), self._member)

    async def reset(self, partition: PartitionId, offset: CommittedOffset) -> None:
        await self._send(_commit_request({partition: offset}), None)

    async def close(self) -> None:
        """Close the client that makes requests from outside the group."""
        await self._outsiders.close()

    async def _send(self, request: _Request, member: _Member | None) -> list[TopicPartition]:
        """Make a request to the group's coordinator, as `member` or from outside the group."""
        try:
            async with asyncio.timeout(self._config.operation_timeout_s):
                if member is None:
                    results = await self._outsiders.run(lambda outsider: outsider.send(request))
                else:
                    results = await asyncio.wrap_future(member.submit(request))
        except TimeoutError:
            raise Unavailable(f"the coordinator of the Kafka group {self._name!r} did not respond") from None
        except KafkaException as error:
            raise self._translated(error.args[0]) from error
        for each in results:
            if each.error is not None:
                raise self._translated(each.error)
        return results

    def _translated(self, error: KafkaError) -> CoterieError:
        if error.code() != KafkaError.GROUP_AUTHORIZATION_FAILED:
            return translated(error, self._config.server_name)
        return PermissionDenied(
            f"Kafka at {self._config.server_name} does not grant the Read permission on the group "
            f"{self._name!r}",
            hint="a subscription is a Kafka consumer group, so ask for an ACL for that name",
        )


def _commit_request(offsets: Mapping[PartitionId, CommittedOffset]) -> _Request:
    partitions = [TopicPartition(*partition, *offset) for partition, offset in offsets.items()]
    return lambda consumer: consumer.commit(offsets=partitions, asynchronous=False)


class _Outsider:
    """A consumer that names the group, but does not join it."""

    stopped = False
    survives_errors = False  # It would not notice that the coordinator has moved.

    def __init__(self, config: KafkaConfig, group: str) -> None:
        self._consumer = new_client(
            Consumer, config.options({"group.id": group, "enable.auto.commit": False})
        )

    def send(self, request: _Request) -> list[TopicPartition]:
        try:
            return request(self._consumer)
        except KafkaException as error:
            notice = self._consumer.poll(0)  # A missing right shows only here. The request merely times out.
            if notice is not None:
                raise KafkaException(notice.error()) from error
            raise

    def close(self) -> None:
        self._consumer.close()


class _Member:
    """A consumer whose partitions stay paused, since `KafkaLog` reads them.

    A thread of its own polls it, so a slow handler never makes it leave the group. The same thread makes all
    requests, because the library blocks other threads for as long as a rebalance callback runs.
    """

    def __init__(self, config: KafkaConfig, group: str, rebalance: Rebalance) -> None:
        self.stopped = threading.Event()
        self._requests: deque[tuple[_Request, Future[list[TopicPartition]]]] = deque()
        self._group = group
        self._rebalance = rebalance
        self._loop = asyncio.get_running_loop()
        self._assigned: set[PartitionId] = set()
        given = dict(config.settings)
        is_classic = str(given.get("group.protocol", "classic")).lower() == "classic"
        self._is_eager = is_classic and "cooperative" not in str(given.get("partition.assignment.strategy"))
        """Whether each rebalance takes all partitions away."""
        defaults: Options = {
            "group.id": group,
            "enable.auto.commit": False,
            "topic.metadata.refresh.interval.ms": 30_000,  # To notice added partitions.
        }
        if is_classic:  # With the newer protocol, the brokers set it.
            defaults["session.timeout.ms"] = 10_000
        self._options = config.options(defaults)

    def submit(self, request: _Request) -> Future[list[TopicPartition]]:
        """Have the polling thread make a request."""
        answer = Future[list[TopicPartition]]()
        self._requests.append((request, answer))
        return answer

    def run(self, topics: Sequence[str]) -> None:
        """Stay in the group until `stopped` is set. This blocks."""
        with closing(new_client(Consumer, self._options)) as consumer:
            consumer.subscribe(list(topics), on_assign=self._on_assign, on_revoke=self._on_revoke)
            while not self.stopped.is_set():
                message = consumer.poll(_POLL_S)
                error = None if message is None else message.error()
                if error is not None and error.code() not in _OF_ONE_TOPIC:
                    raise KafkaException(error)
                if error is not None:  # The group's other topics continue.
                    _log.error("the Kafka group %r cannot read a topic: %s", self._group, error.str())
                self._send_requests(consumer)

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        ends = [TopicPartition(each.topic, each.partition, OFFSET_END) for each in partitions]
        if self._is_eager:
            consumer.assign(ends)
        else:
            consumer.incremental_assign(ends)
        consumer.pause(ends)
        self._assigned.update((each.topic, each.partition) for each in partitions)
        self._report(consumer)

    def _on_revoke(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self._assigned.difference_update((each.topic, each.partition) for each in partitions)
        self._report(consumer)

    def _report(self, consumer: Consumer) -> None:
        """Tell the event loop of the new assignment, and send its requests until it has applied it."""
        if self.stopped.is_set():
            return
        applied = asyncio.run_coroutine_threadsafe(self._rebalance(frozenset(self._assigned)), self._loop)
        while not self.stopped.is_set() and not wait([applied], _POLL_S).done:
            self._send_requests(consumer)
        if not applied.cancel():
            applied.result()

    def _send_requests(self, consumer: Consumer) -> None:
        for _ in range(len(self._requests)):
            request, answer = self._requests.popleft()
            if answer.set_running_or_notify_cancel():
                try:
                    answer.set_result(request(consumer))
                except KafkaException as error:
                    answer.set_exception(error)
