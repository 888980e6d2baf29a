"""Fetches records before readers ask for them.

A reader of the `Log` names an offset in every call, but a Kafka consumer is only fast if it streams. So a
consumer streams each partition that is being read into a *window* in memory, and reads are answered from it.
One consumer serves many partitions, but has only one position in each. Readers that are close to each other
share a window. Readers that are far apart get windows of different consumers.
"""

import asyncio
import logging
import threading
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable
from contextlib import closing
from itertools import accumulate, filterfalse
from operator import attrgetter

from confluent_kafka import Consumer, Message, TopicPartition

from coterie._core.concurrency.background import wait_at_most
from coterie._core.concurrency.threads import run_in_own_thread
from coterie.engines.api import PartitionId, Segment, Stored
from coterie.errors import CoterieError

from .clients import stored_of
from .config import KafkaConfig
from .errors import END_OF_PARTITION

_log = logging.getLogger("coterie.kafka")

_MAX_CONSUMERS = 4
_CONSUMER_BYTES = 64 * 1024 * 1024
"""How many bytes one consumer fetches ahead of the readers, in all of its windows together."""
_WINDOW_BYTES = 4 * 1024 * 1024
"""How many bytes are fetched ahead of the readers of one partition's window."""
_BEHIND_BYTES = 256 * 1024
"""How many bytes of records a window retains behind its fastest reader, for slower readers."""
_RECORD_BYTES = 250
"""Roughly what a record takes in memory besides its value."""
_POLL_S = 0.05
_RETRY_S = 1.0
_POLL_RECORDS = 500
_IDLE_S = 30.0
"""A window that nobody has used for this long is dropped."""

_offset = attrgetter("offset")


class PrefetchWindow:
    """All records of a partition with offsets from `start` up to, but not including, `end`."""

    def __init__(self, offset: int) -> None:
        self.start: int = offset
        self.end: int = offset
        self.used_at: float = time.monotonic()
        self.read_bytes: int = 0
        self._records: list[Stored] = []
        self._totals = [0]
        """How many bytes have arrived before each record, and at the end."""
        self._changed = asyncio.Event()
        # Only the consumer's thread uses these two.
        self.fetched_offset: int = offset
        self.fetched_bytes: int = 0

    def extend(self, records: list[Stored], totals: list[int], end: int) -> None:
        """Add fetched records. `end` can be beyond the last one, because offsets have gaps."""
        self._records += records
        self._totals += totals
        self.end = end
        self.wake()

    def wake(self) -> None:
        """Wake all tasks that are blocked in `wait`."""
        self._changed.set()
        self._changed.clear()

    async def wait(self, offset: int, timeout_s: float) -> None:
        """Return when the window extends beyond `offset`, when it is dropped, or after `timeout_s`."""
        if self.end <= offset:
            await wait_at_most(self._changed, timeout_s)

    def read(self, offset: int, limit: int) -> Segment:
        """Return up to `limit` records from `offset` on, and forget those that are far behind it."""
        first = bisect_left(self._records, offset, key=_offset)
        records = tuple(self._records[first : first + limit])
        self.read_bytes = max(self.read_bytes, self._totals[first + len(records)])
        old = bisect_left(self._totals, self._totals[first] - _BEHIND_BYTES)
        if old:
            self.start = self._records[old - 1].offset + 1
            del self._records[:old], self._totals[:old]
        return Segment(records, records[-1].offset + 1 if records else self.end)


class _Fetcher:
    """A thread with one consumer, which fills `windows`. Only the event loop adds and removes them."""

    def __init__(self, config: KafkaConfig, connect: Callable[[], Consumer]) -> None:
        self.windows: dict[PartitionId, PrefetchWindow] = {}
        self.stopped = False
        self._config = config
        self._connect = connect
        self._post = asyncio.get_running_loop().call_soon_threadsafe
        self._assigned: dict[PartitionId, PrefetchWindow] = {}
        self.thread = threading.Thread(target=self._run, name="kafka-prefetch", daemon=True)
        self.thread.start()

    def drop(self, partition_id: PartitionId, window: PrefetchWindow) -> None:
        if self.windows.get(partition_id) is window:
            del self.windows[partition_id]
            window.wake()

    def _run(self) -> None:
        while not self.stopped:
            try:
                self._fetch()
            except CoterieError as error:  # There may be no OAuth token for now.
                _log.warning("creating a Kafka consumer failed, and is retried: %s", error)
                time.sleep(_RETRY_S)

    def _fetch(self) -> None:
        with closing(self._connect()) as consumer:
            while not self.stopped:
                self._assign(consumer)
                first = consumer.poll(_POLL_S)
                if first is None:
                    continue
                fetched: defaultdict[PartitionId, list[Message]] = defaultdict(list)
                for message in (first, *consumer.consume(_POLL_RECORDS, 0)):
                    fetched[message.topic(), message.partition()].append(message)
                for partition_id in fetched.keys() & self._assigned.keys():
                    self._deliver(partition_id, fetched[partition_id])

    def _assign(self, consumer: Consumer) -> None:
        """Stop fetching for windows that are full or dropped. Start for those that are half empty."""
        windows = self.windows.copy()
        idle_since = time.monotonic() - _IDLE_S
        full = min(_WINDOW_BYTES, _CONSUMER_BYTES // max(len(windows), 1))
        for partition_id, window in tuple(self._assigned.items()):
            if windows.get(partition_id) is not window or window.fetched_bytes - window.read_bytes > full:
                consumer.incremental_unassign([TopicPartition(*partition_id)])
                del self._assigned[partition_id]
        for partition_id, window in windows.items():
            if window.used_at < idle_since:
                self._post(self.drop, partition_id, window)
            elif partition_id not in self._assigned and window.fetched_bytes - window.read_bytes < full / 2:
                consumer.incremental_assign([TopicPartition(*partition_id, window.fetched_offset)])
                self._assigned[partition_id] = window

    def _deliver(self, partition_id: PartitionId, messages: list[Message]) -> None:
        window = self._assigned[partition_id]
        end = window.fetched_offset
        for notice in filter(Message.error, messages):
            if notice.error().code() != END_OF_PARTITION:
                self._post(self.drop, partition_id, window)  # The next read reports the error if it persists.
                return
            end = max(end, notice.offset())
        records = stored_of(filterfalse(Message.error, messages), external=self._config.external)
        if records:
            end = max(end, records[-1].offset + 1)
        if end > window.fetched_offset:
            sizes = [len(each.record.value) + _RECORD_BYTES for each in records]
            totals = list(accumulate(sizes, initial=window.fetched_bytes))
            window.fetched_offset = end
            window.fetched_bytes = totals[-1]
            self._post(window.extend, records, totals[1:], end)


class Prefetcher:
    """Manages the buffers of prefetched records (windows), and the consumer threads that fill them."""

    def __init__(self, config: KafkaConfig, connect: Callable[[], Consumer]) -> None:
        self._config = config
        self._connect = connect
        self._fetchers: list[_Fetcher] = []

    def find(self, partition_id: PartitionId, offset: int) -> PrefetchWindow | None:
        """Return a window that holds `offset`, or will get it next."""
        for fetcher in self._fetchers:
            window = fetcher.windows.get(partition_id)
            if window is not None and window.start <= offset <= window.end:
                window.used_at = time.monotonic()
                return window
        return None

    def follow(self, partition_id: PartitionId, offset: int) -> bool:
        """Make sure that `offset` is prefetched. Return False if the partition has too many windows."""
        if self.find(partition_id, offset) is None:
            free = next((each for each in self._fetchers if partition_id not in each.windows), None)
            if free is None:
                if len(self._fetchers) == _MAX_CONSUMERS:
                    return False
                free = _Fetcher(self._config, self._connect)
                self._fetchers.append(free)
            free.windows[partition_id] = PrefetchWindow(offset)
        return True

    def forget(self, partition_id: PartitionId) -> None:
        """Discard the prefetched records of a partition, and stop fetching it."""
        for fetcher in self._fetchers:
            if partition_id in fetcher.windows:
                fetcher.drop(partition_id, fetcher.windows[partition_id])

    async def close(self) -> None:
        """Drop all windows, and end the threads."""
        for fetcher in self._fetchers:
            fetcher.stopped = True
            for partition_id in tuple(fetcher.windows):
                self.forget(partition_id)
        for fetcher in self._fetchers:
            await run_in_own_thread(fetcher.thread.join)
