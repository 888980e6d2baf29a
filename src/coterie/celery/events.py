"""Carries Celery's events to monitors such as Flower, through entries of the engine that soon expire.

    <app>/celery-events/reader          exists while any monitor is reading
    <app>/celery-events/batches/<id>    the events of one process from a fraction of a second

Without a reader, nothing is written. As with any broker, events may be lost.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec

from coterie._core.concurrency.background import Background, cancel_and_wait, wait_at_most
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import ChangeBatch, Commit
from coterie._core.storage.reading import follow
from coterie._core.storage.retention import Retention
from coterie.errors import CoterieError

_RETENTION_S = 30.0
_ANNOUNCE_S = 10.0
_GATHER_S = 0.1
_FLUSH_S = 1.0
_MAX_BUFFERED = 10_000
"""Beyond this many unsent or unread events, the oldest are dropped."""


class EventBus:
    """Publishes the events of one process. An event is a kombu message as JSON."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._store = runtime.ports.store
        self._reader_key = f"{runtime.app.name}/celery-events/reader"
        self._batches = f"{runtime.app.name}/celery-events/batches/"
        self._retention = Retention(self._store, _RETENTION_S)
        self._background = Background(runtime.ports.entropy.random)
        self._unsent: deque[bytes] = deque(maxlen=_MAX_BUFFERED)
        self._sending: asyncio.Task[None] | None = None
        self._watching: asyncio.Task[None] | None = None
        self._has_reader = False
        self._knows_readers = asyncio.Event()

    def publish(self, event: str) -> None:
        """Send an event in the background, if anybody is reading."""
        if self._watching is None:
            watch = partial(follow, self._store, self._reader_key, self._on_readers)
            self._watching = self._background.run("watching for Celery's monitors", watch)
        if self._knows_readers.is_set() and not self._has_reader:
            return
        self._unsent.append(event.encode())
        if self._sending is None or self._sending.done():
            self._sending = self._background.run("sending Celery's events", self._send)

    def _on_readers(self, batch: ChangeBatch) -> None:
        if batch.snapshot:
            self._has_reader = False
        for change in batch.changes:
            self._has_reader = change.value is not None
        self._knows_readers.set()

    async def _send(self) -> None:
        await self._knows_readers.wait()
        while self._unsent and self._has_reader:
            events = [self._unsent.popleft()]
            room = self._store.guarantees.max_value_bytes // 2 - len(events[0])
            while self._unsent and len(self._unsent[0]) < room:
                room -= len(self._unsent[0])
                events.append(self._unsent.popleft())
            is_full = bool(self._unsent)
            value = self._runtime.app._payload_hook.encode(msgspec.msgpack.encode(events))
            with suppress(CoterieError):
                await self._write(self._batches + self._runtime.ports.entropy.identifier(), value)
            if not is_full:
                await asyncio.sleep(_GATHER_S)
        self._unsent.clear()

    async def _write(self, key: str, value: bytes) -> None:
        await self._retention.put({key: value}, Commit(relaxed=True))

    async def subscribe(self) -> Subscription:
        """Begin to receive the events of all processes."""
        subscription = Subscription(self._runtime.app._payload_hook.decode)
        watch = partial(follow, self._store, self._batches, subscription.on_changes)

        async def announce() -> None:
            while True:
                await self._write(self._reader_key, b"")
                await asyncio.sleep(_ANNOUNCE_S)

        subscription.tasks.append(self._background.run("receiving Celery's events", watch))
        await wait_at_most(subscription.is_watching, _ANNOUNCE_S)
        subscription.tasks.append(self._background.run("announcing a monitor", announce))
        return subscription

    async def flush(self) -> None:
        """Wait briefly until the last events have been sent."""
        if self._sending is not None:
            await asyncio.wait([self._sending], timeout=_FLUSH_S)

    async def close(self) -> None:
        """Stop sending and receiving. Idempotent."""
        await self._background.stop()


class Subscription:
    """The events that one monitor has not read yet."""

    def __init__(self, decode: Callable[[bytes], bytes]) -> None:
        self.tasks: list[asyncio.Task[None]] = []
        self.is_watching: asyncio.Event = asyncio.Event()
        self._decode = decode
        self._seen: set[str] = set()
        self._unread: deque[bytes] = deque(maxlen=_MAX_BUFFERED)
        self._arrived = asyncio.Event()

    def on_changes(self, batch: ChangeBatch) -> None:
        """Buffer the events in `batch`, skipping the duplicates that a reconnected watch delivers."""
        if batch.snapshot:
            self._seen &= {change.key for change in batch.changes}
        for change in sorted(batch.changes, key=lambda each: each.version):
            if change.value is None:
                self._seen.discard(change.key)
            elif change.key not in self._seen:
                self._seen.add(change.key)
                if self.is_watching.is_set():  # The first snapshot has only older events.
                    self._unread.extend(msgspec.msgpack.decode(self._decode(change.value)))
                    self._arrived.set()
        self.is_watching.set()

    async def read(self, timeout_s: float) -> list[bytes]:
        """Return the unread events. If there are none, wait up to `timeout_s` for the first."""
        await wait_at_most(self._arrived, timeout_s)
        self._arrived.clear()
        events = list(self._unread)
        self._unread.clear()
        return events

    async def close(self) -> None:
        """Stop receiving."""
        await cancel_and_wait(self.tasks)
