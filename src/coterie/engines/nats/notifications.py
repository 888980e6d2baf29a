"""Pushes new messages to the callers that wait for records.

The server republishes each message after it has stored it. That goes over core NATS, which may lose messages.
So a caller accepts only the very next sequence, and also reads the end of its partition now and then: at
once after a lost connection, and less often the longer it is silent and the more partitions are waited for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.errors import Error as NatsError

from .jetstream import JetStream, StoredMessage, stored_message

__all__ = ["Feed", "Notifications", "republish"]

_POLL_S = 0.5
_MAX_TICKS = 120
"""A silent stream is asked at least once in so many polls."""


def _subject(stream: str) -> str:
    return f"{stream}-news"


def republish(stream: str) -> dict[str, object]:
    """Return the setting that makes a stream push its messages."""
    return {"republish": {"src": f"{stream}.records", "dest": _subject(stream)}}


class Feed:
    """The messages that one stream pushes. It keeps none of them."""

    def __init__(self, connection: object = None) -> None:
        self.connection: object = connection
        self.subscription: Subscription | None = None
        self.newest: int | None = None
        """The sequence of the last message, or None if it is time to ask the server."""
        self.waiters: set[asyncio.Future[StoredMessage | None]] = set()
        self._silent = self._asked = 0
        """How many ticks have passed since the last message, and at which of them the waiters last asked."""

    @contextmanager
    def next_message(self) -> Iterator[asyncio.Future[StoredMessage | None]]:
        """Yield a future of the next message. Its result is None if it is time to ask the server."""
        future: asyncio.Future[StoredMessage | None] = asyncio.get_running_loop().create_future()
        self.waiters.add(future)
        try:
            yield future
        finally:
            self.waiters.remove(future)

    async def receive(self, message: Msg) -> None:
        """Take a republished message, or the notice that the stream was deleted."""
        self._silent = self._asked = 0
        self.wake(stored_message(message.headers, message.data) if message.headers else None)

    def tick(self, longest: int) -> None:
        """Let the waiters ask the server, after pauses that double up to `longest` ticks."""
        self._silent += 1
        if self._silent - self._asked >= min(self._asked, longest):
            self._asked = self._silent
            self.wake()

    async def close(self) -> None:
        """Let the waiters ask the server, and unsubscribe."""
        self.wake()
        if self.subscription is not None:
            with suppress(NatsError, OSError):
                await self.subscription.unsubscribe()

    def wake(self, message: StoredMessage | None = None) -> None:
        """Pass a message to all waiters, or let them ask the server."""
        self.newest = None if message is None else message.sequence
        for future in self.waiters:
            if not future.done():
                future.set_result(message)


class Notifications:
    """Subscribes to the streams that callers wait for."""

    def __init__(self, jetstream: JetStream) -> None:
        self._jetstream = jetstream
        self._feeds: dict[str, Feed] = {}
        self._polling: asyncio.Task[None] | None = None

    @property
    def _connection(self) -> object:
        """What tells the present connection from all others."""
        return self._jetstream.client, self._jetstream.disconnects

    async def feed(self, stream: str) -> Feed:
        """Return the feed of a stream. Wait on it at once: it ends when it has no waiters."""
        while stream not in self._feeds:
            feed = Feed(self._connection)
            with suppress(NatsError, OSError):  # Without a connection, the waiters poll.
                feed.subscription = await self._jetstream.client.subscribe(_subject(stream), cb=feed.receive)
            if self._feeds.setdefault(stream, feed) is not feed:
                await feed.close()
        if self._polling is None or self._polling.done():
            self._polling = self._jetstream.background.run("polling streams", self._poll)
        return self._feeds[stream]

    async def _poll(self) -> None:
        """Wake the waiters at intervals. End the feeds that have none, or are of an earlier connection."""
        while self._feeds:
            await asyncio.sleep(_POLL_S)
            connection, longest = self._connection, min(len(self._feeds), _MAX_TICKS)
            for stream, feed in tuple(self._feeds.items()):
                if feed.waiters and feed.subscription is not None and feed.connection == connection:
                    feed.tick(longest)
                else:
                    await self._feeds.pop(stream).close()

    async def deleted(self, stream: str) -> None:
        """Tell the waiters of all clients that a stream was deleted."""
        client = self._jetstream.client
        with suppress(NatsError, OSError):
            if client.is_connected:
                await client.publish(_subject(stream), b"")

    def close(self) -> None:
        """Wake all waiters."""
        for feed in self._feeds.values():
            feed.wake()
