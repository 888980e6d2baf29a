"""Blocking wrappers of librdkafka's producer and consumer. Only one thread at a time uses each."""

import time
from collections.abc import Iterable, Sequence
from operator import methodcaller
from typing import ClassVar

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition
from msgspec.structs import astuple

from coterie.engines.api import TOMBSTONE, Bounds, PartitionId, Record, Segment, Stored, as_bytes, as_text
from coterie.errors import Outcome, Unavailable

from .config import KafkaConfig, Options
from .errors import END_OF_PARTITION, new_client, translated

MAX_BATCH_BYTES = 8 * 1024 * 1024
"""The maximum size of a batch of appended records, including Kafka's overhead per record."""
_MAX_SEGMENT_BYTES = 4 * 1024 * 1024
_POLL_S = 0.2
"""How long a thread waits before it checks whether it must stop."""
_text = methodcaller("decode", "utf-8", "replace")


class KafkaAppender:
    """A producer for one append at a time, which Kafka stores as a whole or not at all.

    Kafka stores and replicates each *batch* of records atomically. librdkafka holds records back for
    `linger.ms` or until a flush, and then sends those of a partition as one batch, within the limits below.
    A retry sends the same batch with the same sequence numbers. So an append needs no transaction.
    """

    survives_errors = False  # It may still hold records of the failed append.

    SETTINGS: ClassVar[Options] = {
        "enable.idempotence": True,
        "acks": "all",
        "linger.ms": 900_000,
        "batch.num.messages": 1_000_000,
        "batch.size": 2 * MAX_BATCH_BYTES,
        "message.max.bytes": 2 * MAX_BATCH_BYTES,
        "queue.buffering.max.messages": 0,
        "message.timeout.ms": 0,  # Records must not expire one by one. The whole append has a deadline.
        "request.timeout.ms": 5000,
        "topic.metadata.propagation.max.ms": 2000,
    }

    def __init__(self, config: KafkaConfig) -> None:
        self.stopped: bool = False
        self._server = config.server_name
        self._producer = new_client(Producer, config.options(self.SETTINGS))
        self._external = config.external
        self._known: set[PartitionId] = set()

    def append(self, partition_id: PartitionId, records: Sequence[Record], timeout_s: float) -> int:
        """Append `records` as one batch, and return the offset of the first."""
        topic, partition = partition_id
        reports: list[tuple[KafkaError | None, int]] = []

        def report(error: KafkaError | None, message: Message) -> None:
            reports.append((error, message.offset()))

        deadline = time.monotonic() + timeout_s
        produce = self._producer.produce
        ends = {0, len(records) - 1}
        try:
            self._fetch_metadata(partition_id, timeout_s)
            for index, record in enumerate(records):
                value, key, headers = _external_fields(record) if self._external else astuple(record)
                callback = report if index in ends else None
                if headers:
                    produce(topic, value, key or None, partition, callback, headers=list(headers))
                else:
                    produce(topic, value, key or None, partition, callback)
        except KafkaException as error:  # Nothing was sent yet.
            raise translated(error.args[0], self._server, Outcome.NOT_APPLIED) from error
        self._flush(deadline)
        failure, first = reports[0]
        last_failure, last = reports[-1]
        if failure is not None:
            raise translated(failure, self._server)
        if last_failure is not None or last - first != len(records) - 1:
            raise Unavailable(f"Kafka at {self._server} did not store an append as one batch")
        return first

    def _flush(self, deadline: float) -> None:
        try:
            while self._producer.flush(_POLL_S):
                if self.stopped or time.monotonic() > deadline:
                    raise Unavailable(f"Kafka at {self._server} did not acknowledge an append in time")
        except KafkaException as error:  # A fatal error. The pool replaces this producer.
            raise translated(error.args[0], self._server) from error

    def _fetch_metadata(self, partition_id: PartitionId, timeout_s: float) -> None:
        """Fetch the metadata of a partition before the first append to it.

        Otherwise librdkafka would move the records to their partition one by one during the flush.
        """
        if partition_id not in self._known:
            self._producer.list_topics(partition_id[0], timeout=min(max(timeout_s, _POLL_S), 3.0))
            self._known.add(partition_id)

    def close(self) -> None:
        self._producer.purge()
        self._producer.close()


class KafkaReader:
    """A consumer that reads from any offset. It belongs to no group and commits nothing."""

    def __init__(self, config: KafkaConfig, group: str) -> None:
        self.stopped: bool = False
        self._server = config.server_name
        self._external = config.external
        self._consumer = new_consumer(config, group, wait_ms=0)
        self.survives_errors: bool = config.external  # Each new client would log in to the company's brokers.

    def read(self, partition_id: PartitionId, offset: int, limit: int, timeout_s: float) -> Segment:
        """Return up to `limit` records from `offset` on, which is within the bounds of the partition."""
        self._consumer.assign([TopicPartition(*partition_id, offset)])
        try:
            return self._read(offset, limit, time.monotonic() + timeout_s)
        finally:
            self._consumer.unassign()

    def _read(self, offset: int, limit: int, deadline: float) -> Segment:
        found: list[Stored] = []
        size = 0
        while len(found) < limit and size < _MAX_SEGMENT_BYTES:
            message = self._consumer.poll(_POLL_S)
            if message is None:
                if self.stopped or time.monotonic() > deadline:
                    raise Unavailable(f"Kafka at {self._server} did not respond", outcome=Outcome.NOT_APPLIED)
                continue
            for each in (message, *self._consumer.consume(limit - len(found) - 1, 0)):
                error = each.error()
                if error is None:
                    found += stored_of([each], external=self._external)
                    size += len(each)
                elif error.code() == END_OF_PARTITION:
                    return Segment(tuple(found), max(offset, each.offset()))
                elif error.code() != KafkaError.GROUP_AUTHORIZATION_FAILED:  # It never joins its group.
                    raise translated(error, self._server, Outcome.NOT_APPLIED)
        return Segment(tuple(found), found[-1].offset + 1)

    def bounds(self, partition_id: PartitionId, timeout_s: float) -> Bounds:
        """Return where a partition begins and ends."""
        try:
            return Bounds(
                *self._consumer.get_watermark_offsets(TopicPartition(*partition_id), timeout=timeout_s)
            )
        except KafkaException as error:
            raise translated(error.args[0], self._server, Outcome.NOT_APPLIED) from error

    def offset_at(self, partition_id: PartitionId, unix_time: float, timeout_s: float) -> int:
        """Return the first offset whose timestamp is `unix_time` or later, or else the partition's end."""
        end = self.bounds(partition_id, timeout_s).next  # First, so that no new record is skipped.
        asked = TopicPartition(*partition_id, max(0, int(unix_time * 1000)))
        try:
            [found] = self._consumer.offsets_for_times([asked], timeout_s)
        except KafkaException as error:
            raise translated(error.args[0], self._server, Outcome.NOT_APPLIED) from error
        if found.error is not None:
            raise translated(found.error, self._server, Outcome.NOT_APPLIED)
        return int(found.offset) if found.offset >= 0 else end

    def close(self) -> None:
        self._consumer.close()


def new_consumer(config: KafkaConfig, group: str, *, wait_ms: int) -> Consumer:
    """Return a consumer that joins no group. Brokers hold its fetches for `wait_ms` if they have no records.

    librdkafka still requires a `group`, and looks up its coordinator. Brokers log that unless it is allowed.
    """
    defaults: Options = {
        "group.id": group,
        "enable.auto.commit": False,
        "auto.offset.reset": "error",
        "isolation.level": "read_committed",
        "enable.partition.eof": True,
        "fetch.wait.max.ms": wait_ms,
        "fetch.message.max.bytes": 256 * 1024,
        "queued.max.messages.kbytes": 4096,
        "queued.min.messages": 10_000,
        "fetch.queue.backoff.ms": 5,
    }
    return new_client(Consumer, config.options(defaults))


def stored_of(messages: Iterable[Message], *, external: bool) -> list[Stored]:
    """Return messages as records. In an `external` topic, keys and headers may be any bytes."""
    text = as_text if external else _text
    found = []
    for message in messages:
        value = message.value()
        key = message.key()
        raw_headers = message.headers()
        headers: tuple[tuple[str, str], ...] = ()
        if raw_headers:
            headers = tuple([(name, text(data or b"")) for name, data in raw_headers])
        if value is None:
            value = b""
            headers = (*headers, TOMBSTONE)
        record = Record(value, text(key) if key else "", headers)
        found.append(Stored(message.offset(), record, message.timestamp()[1] / 1000))
    return found


def _external_fields(record: Record) -> tuple[bytes | None, bytes, list[tuple[str, bytes]]]:
    """Return the value, key and headers of a record as other programs expect them."""
    headers = [(name, as_bytes(text)) for name, text in record.headers if (name, text) != TOMBSTONE]
    value = None if TOMBSTONE in record.headers else record.value
    return value, as_bytes(record.key), headers
