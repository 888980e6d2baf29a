"""Membership in one of Kafka's own consumer groups, which other programs share."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing

from confluent_kafka import OFFSET_END, Consumer, KafkaException, TopicPartition

from coterie.engines.api import Rebalance
from coterie.errors import Outcome, Unavailable

from .config import KafkaConfig, Options
from .errors import translated

__all__ = ["KafkaMember"]

_POLL_S = 0.05
_EAGER = {"range", "roundrobin"}
"""The assignors that take all partitions away in each rebalance."""


_Request = Callable[[Consumer], list[TopicPartition]]


class KafkaMember:
    """Implements `GroupMember` with a consumer whose partitions stay paused, since `KafkaLog` reads them.

    A thread of its own polls it, so a slow handler never makes it leave the group. The same thread makes all
    requests, because the library blocks other threads for as long as a rebalance callback runs.
    """

    def __init__(self, config: KafkaConfig, topic: str, group: str) -> None:
        self._config = config
        self._topic = topic
        self._group = group
        self._requests: deque[tuple[_Request, Future[TopicPartition]]] = deque()

    async def run(self, rebalance: Rebalance) -> None:
        loop = asyncio.get_running_loop()
        stopped = threading.Event()

        def report(consumer: Consumer, partitions: frozenset[int]) -> None:
            if stopped.is_set():
                return
            applied = asyncio.run_coroutine_threadsafe(rebalance(partitions), loop)
            while not stopped.is_set() and not wait([applied], _POLL_S).done:
                self._run_requests(consumer)
            if not applied.cancel():
                applied.result()

        with ThreadPoolExecutor(1, thread_name_prefix="kafka-group") as thread:
            polling = loop.run_in_executor(thread, self._poll, report, stopped)
            try:
                await asyncio.shield(polling)
            except KafkaException as error:
                raise translated(error.args[0], self._config.server_name, Outcome.NOT_APPLIED) from error
            finally:
                stopped.set()
                await asyncio.wait([polling])

    def _poll(self, report: Callable[[Consumer, frozenset[int]], None], stopped: threading.Event) -> None:
        owned: set[int] = set()
        assignor = self._config.assignor

        def assigned(consumer: Consumer, partitions: list[TopicPartition]) -> None:
            ends = [TopicPartition(self._topic, each.partition, OFFSET_END) for each in partitions]
            if assignor in _EAGER:
                consumer.assign(ends)
            else:
                consumer.incremental_assign(ends)
            consumer.pause(ends)
            owned.update(each.partition for each in partitions)
            report(consumer, frozenset(owned))

        def revoked(consumer: Consumer, partitions: list[TopicPartition]) -> None:
            owned.difference_update(each.partition for each in partitions)
            report(consumer, frozenset(owned))

        protocol: Options = {"partition.assignment.strategy": assignor, "session.timeout.ms": 10_000}
        if assignor == "broker":
            protocol = {"group.protocol": "consumer"}
        options = {
            **self._config.options,
            **protocol,
            "group.id": self._group,
            "enable.auto.commit": False,
        }
        with closing(Consumer(options)) as consumer:
            consumer.subscribe([self._topic], on_assign=assigned, on_revoke=revoked)
            while not stopped.is_set():
                message = consumer.poll(_POLL_S)
                if message is not None and message.error() is not None:
                    raise KafkaException(message.error())
                self._run_requests(consumer)

    def _run_requests(self, consumer: Consumer) -> None:
        """Run the queued requests that read or commit offsets. Called on the polling thread."""
        for _ in range(len(self._requests)):
            request, answer = self._requests.popleft()
            if answer.set_running_or_notify_cancel():
                try:
                    answer.set_result(request(consumer)[0])
                except KafkaException as error:
                    answer.set_exception(translated(error.args[0], self._config.server_name))

    async def committed(self, partition: int) -> int | None:
        asked = [TopicPartition(self._topic, partition)]
        timeout_s = self._config.operation_timeout_s
        offset = await self._request(lambda consumer: consumer.committed(asked, timeout_s))
        return offset if offset >= 0 else None

    async def commit(self, partition: int, offset: int) -> None:
        at = [TopicPartition(self._topic, partition, offset)]
        await self._request(lambda consumer: consumer.commit(offsets=at, asynchronous=False))

    async def _request(self, request: _Request) -> int:
        """Have the polling thread run a request about one partition, and return the resulting offset."""
        answered = Future[TopicPartition]()
        self._requests.append((request, answered))
        try:
            async with asyncio.timeout(self._config.operation_timeout_s):
                answer = await asyncio.wrap_future(answered)
        except TimeoutError:
            raise Unavailable(f"the coordinator of the Kafka group {self._group!r} does not answer") from None
        if answer.error is not None:
            raise translated(answer.error, self._config.server_name)
        return int(answer.offset)
