"""Topics that are backed by an external message queue, such as a RabbitMQ queue.

A queue has no offsets, and it reorders messages that fail. So handlers do not work on it directly. The
`Inbox` commits each message to an ordinary topic in the app's own Log, and then acknowledges it (the inbox
pattern). Order by key, retries, dead letters and exactly-once effects then work as for any other topic.
"""

import asyncio
import copy
import hashlib
import logging
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NoReturn

from coterie import Durability
from coterie._core.effects.outages import OUTAGES, outage_backoff_s
from coterie._core.effects.stalls import waiting_on
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.guarantees import SharingScope
from coterie._core.ports.log import LogGuarantees, Record
from coterie._core.ports.store import ABSENT, Check, Commit, Entry, Put
from coterie._core.storage.commits import items_per_commit
from coterie._core.storage.reading import read_all
from coterie._core.storage.retention import Retention
from coterie.engines.api.external import ExternalTopic, TopicDescription, as_text
from coterie.engines.api.queue import ExternalQueue, QueueMessage
from coterie.errors import Conflict, LeaseLost, Unsupported

from ..events import ID, encode, escaped, header
from ..formats.base import when_ready
from ..partitions.groups import Ownership
from ..publishing.appending import MAX_APPEND_BYTES, chunks, size_of
from ..publishing.publisher import IDS_S, Publisher
from ..storage.bodies import Bodies
from ..storage.keys import SENDING, TopicKeys
from ..topic import BaseTopic, Subscription
from .log import broker_of

_log = logging.getLogger("coterie.topics")

_MAX_MESSAGE_BYTES = 940_000
"""The body of a larger message is kept in the Store. This leaves room in a record for dead-letter headers."""
_MAX_KEY = 200
_MAX_ID = 1000
_MAX_PREFETCH = 120
_MAX_BACKLOG = 5000
_RATE_S = 2.0
"""The time over which the speed of the handlers is measured."""
_POLL_S = 0.25
_STALL_S = 5.0
"""The inbox pauses deliveries after being full this long. Brokers time out unacknowledged messages."""


class Inbox:
    """Moves messages from the queue to the topic, but not much faster than the slowest group handles them.

    So a backlog stays in the queue, where the other consumers can take their share.
    """

    def __init__(
        self,
        runtime: Runtime,
        owner: Ownership,
        queue: ExternalQueue,
        publisher: Publisher,
        groups: Sequence[Subscription[Any]],
    ) -> None:
        self._owner = owner
        self._publisher = publisher
        self._groups = groups
        self._topic = groups[0].topic
        self._bodies = Bodies(runtime, self._topic)
        self._queue = queue
        self._keys = TopicKeys(runtime.app.name)
        self._store = runtime.ports.store
        self._entropy = runtime.ports.entropy
        self._ids = Retention(self._store, IDS_S)
        self._time = asyncio.get_running_loop().time
        self._capacity = self._topic.partitions * min(each.concurrency * each.most for each in groups)
        """How many events the handlers can work on at once."""
        self._taken = 0
        self._handled: deque[tuple[float, int]] = deque()
        """Recent samples of (time, messages handled so far), for measuring the handlers' throughput."""
        self._busy = asyncio.Lock()
        self._warned = False

    async def run(self) -> None:
        """Move messages until cancelled."""
        try:
            while True:
                limit = await self._wait_for_room() + self._taken
                until = self._time() + _POLL_S
                while self._taken < limit and self._time() < until:
                    with waiting_on(broker_of(self._topic.name)):
                        messages = await self._queue.receive(min(self._capacity, _MAX_PREFETCH))
                    await self._accept(messages)
        finally:
            await self._queue.release()

    async def finish(self, within_s: float) -> None:
        """Wait until the current messages are stored and acknowledged, and accept no more."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._busy.acquire()

    async def _wait_for_room(self) -> int:
        """Wait until the handlers' backlog is below its limit, and return how many more messages fit."""
        stalled_at = self._time() + _STALL_S
        while True:
            with suppress(*OUTAGES):
                backlog = await self._backlog()
                now = self._time()
                handled = self._handled
                handled.append((now, self._taken - backlog))
                while handled[0][0] < now - _RATE_S:
                    handled.popleft()
                # Twice the recent work, so that the limit grows until the handlers are the bottleneck.
                limit = min(self._capacity + 2 * max(0, handled[-1][1] - handled[0][1]), _MAX_BACKLOG)
                if backlog < limit:
                    return limit - backlog
            if self._time() >= stalled_at:
                await self._accept(await self._queue.pause())
            await asyncio.sleep(_POLL_S)

    async def _backlog(self) -> int:
        """Return how many events the slowest group has yet to handle, except those with a failing key."""

        async def backlog(partition: int) -> int:
            outbox = await read_all(self._store, self._keys.outbox(self._topic.name, partition))
            found = [await self._publisher.backlog(each.name, partition, each.start) for each in self._groups]
            return len(outbox) + max(each.lag - each.cursor.retrying for each in found)

        return sum(await asyncio.gather(*map(backlog, range(self._topic.partitions))))

    async def _accept(self, messages: Sequence[QueueMessage]) -> None:
        """Store messages, and only then acknowledge them."""
        pending: dict[str, QueueMessage] = {}
        for message in messages:
            key = self._id_key(message)
            if _digest(pending.setdefault(key, message)) != _digest(message):
                pending.setdefault(_key_of_reuse(key, message), message)
        most = items_per_commit(self._store, each=3, reserve=1)  # The event, its id, and the check of that.
        async with self._busy:
            for part in chunks(pending.items(), lambda each: size_of(each[1].record), MAX_APPEND_BYTES, most):
                await self._store_new(dict(part))
            await self._queue.acknowledge()

    def _id_key(self, message: QueueMessage) -> str:
        """Return a message's deduplication key. A message without an id gets a new key on each delivery."""
        if not message.id and not self._warned:
            self._warned = True
            _log.warning(
                "%r has messages without an id. If one is redelivered, it is handled twice", self._topic
            )
        digest = hashlib.blake2b((message.id or self._entropy.identifier()).encode(), digest_size=16)
        return self._keys.id(self._topic.name, digest.hexdigest())

    async def _store_new(self, pending: Mapping[str, QueueMessage]) -> None:
        """Commit the messages that are not stored yet.

        During an outage this keeps retrying, because requeueing would use up the broker's delivery limit.
        """
        failures = 0
        while pending:
            try:
                try:
                    await self._commit(pending)
                    return
                except Conflict:
                    found = await asyncio.gather(*map(self._store.get, pending))
                    pending = _unstored(pending, found)
            except LeaseLost:
                self._ids.forget()
            except OUTAGES as error:
                failures += 1
                _log.warning(
                    "%r cannot store the messages of its queue, and will retry: %s", self._topic, error
                )
                await asyncio.sleep(outage_backoff_s(failures))

    async def _commit(self, pending: Mapping[str, QueueMessage]) -> None:
        lease = await self._ids.lease()
        stage = self._publisher.stage
        staged = [
            await stage(await self._event(each.record), id_=self._id(each)) for each in pending.values()
        ]
        puts = (
            *(put for put, _ in staged),
            *(Put(key, _digest(each), lease) for key, each in pending.items()),
        )
        await self._owner.commit(Commit(puts, (), tuple(Check(key, ABSENT) for key in pending)))
        self._taken += len(staged)
        for partition in {partition for _, partition in staged}:
            self._publisher.wake(partition)

    def _id(self, message: QueueMessage) -> str:
        """Return the id for a message's event. A huge one would not fit the record, and block the queue."""
        id_ = header(message.record, ID) or message.id or self._topic.format.id_of(message.record)
        return id_ if len(id_) <= _MAX_ID else hashlib.sha256(id_.encode()).hexdigest()

    async def _event(self, record: Record) -> Record:
        """Return a message as an event. If it has no key, the topic computes one."""
        key = (await with_key(self._topic, record)).key
        event = Record(record.value, key, tuple((escaped(name), text) for name, text in record.headers))
        return await self._bodies.keep(event) if len(encode(event)) > _MAX_MESSAGE_BYTES else event


async def with_key(topic: BaseTopic[Any], record: Record) -> Record:
    """Return a message with a key. If it has none, the topic computes one, unless it skips its type."""
    if record.key or topic.key is None or await when_ready(topic._unlisted_type, record):
        return record
    try:
        key = as_text(topic.key(await topic._decoded(record)).encode())[:_MAX_KEY]
    except OUTAGES:
        raise
    except Exception as error:  # noqa: BLE001 - a bad message must not block the queue
        _log.warning("%r cannot compute the key of a message: %r", topic, error)
        return record
    return Record(record.value, key, record.headers)


def _digest(message: QueueMessage) -> bytes:
    return hashlib.blake2b(message.record.value, digest_size=8).digest()


def _key_of_reuse(key: str, message: QueueMessage) -> str:
    """Return the deduplication key of a message whose id belongs to a message with another body."""
    return f"{key}-{_digest(message).hex()}"


def _unstored(pending: Mapping[str, QueueMessage], found: Sequence[Entry | None]) -> dict[str, QueueMessage]:
    """Return the messages that are no duplicates, given the entry of each one's key."""
    unstored = {}
    for (key, message), entry in zip(pending.items(), found, strict=True):
        if entry is None:
            unstored[key] = message
        elif entry.value and entry.value != _digest(message):  # Older entries have no digest.
            unstored[_key_of_reuse(key, message)] = message
    return unstored


def sending_topic(
    runtime: Runtime, topic: BaseTopic[Any], queue: ExternalQueue
) -> tuple[BaseTopic[Any], ExternalTopic]:
    """Return the internal topic for `topic`'s outgoing events, and the adapter that sends them to `queue`."""
    sending = copy.copy(topic)
    sending.dead_letters = topic.dead_letters
    sending.name = topic.name + SENDING
    sending.partitions = 1
    sending._declared_partitions = 1
    return sending, _Sender(runtime, queue, topic.name)


class _Sender:
    """A queue as an `ExternalTopic` with one partition, which can only be written."""

    guarantees = LogGuarantees(
        engine="queue", durability=Durability.NONE, scope=SharingScope.NETWORK, max_append_records=100
    )

    def __init__(self, runtime: Runtime, queue: ExternalQueue, name: str) -> None:
        self.name = self.id = name
        self._queue = queue
        self._identifier = runtime.ports.entropy.identifier

    async def describe(self) -> TopicDescription:
        await self._queue.check(receives=False)
        return TopicDescription(partitions=1)

    def partition_of(self, key: str, partitions: int) -> int:
        return 0

    async def append(self, partition: int, records: Sequence[Record]) -> int:
        await self._queue.send([self._message(record) for record in records])
        return 0

    def _message(self, record: Record) -> QueueMessage:
        headers = tuple(each for each in record.headers if each[0] != ID)
        return QueueMessage(
            Record(record.value, record.key, headers), header(record, ID) or self._identifier()
        )

    async def read(self, partition: int, offset: int = 0, *, limit: int = 0) -> NoReturn:
        raise Unsupported("a broker's queue has no offsets, unlike a topic")

    wait = bounds = read

    async def offset_at(self, partition: int, time: float) -> NoReturn:
        raise Unsupported("a broker's queue has no offsets, unlike a topic")

    def group(self, name: str) -> NoReturn:
        raise Unsupported("a broker's queue has no consumer groups, unlike a topic")
