"""Pushes new messages to the callers that wait for records.

The server republishes each message after it has stored it. That goes over core NATS, which may lose messages.
So a caller accepts only the very next sequence, and also reads the end of its partition now and then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.errors import Error as NatsError

from .jetstream import JetStream, StoredMessage, stored_message

__all__ = ["Feed", "Notifications", "republish"]

_POLL_S = 0.5


def _subject(stream: str) -> str:
    return f"{stream}-news"


def republish(stream: str) -> dict[str, object]:
    """Return the setting that makes a stream push its messages."""
    return {"republish": {"src": f"{stream}.records", "dest": _subject(stream)}}


class Feed:
    """The messages that one stream pushes. It keeps none of them."""

    def __init__(self) -> None:
        self.newest: int | None = None
        """The sequence of the last message, or None if it is time to ask the server."""
        self.waiters: set[asyncio.Future[StoredMessage | None]] = set()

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
        self.wake(stored_message(message.headers, message.data) if message.headers else None)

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

    async def feed(self, stream: str) -> Feed:
        """Return the feed of a stream. Wait on it at once: it ends when it has no waiters."""
        if stream not in self._feeds:
            feed, subscription = Feed(), None
            with suppress(NatsError, OSError):  # Without a connection, the waiters poll.
                subscription = await self._jetstream.client.subscribe(_subject(stream), cb=feed.receive)
            self._feeds.setdefault(stream, feed)
            self._jetstream.background.run(
                f"polling {stream}", partial(self._poll, stream, feed, subscription)
            )
        return self._feeds[stream]

    async def _poll(self, stream: str, feed: Feed, subscription: Subscription | None) -> None:
        """Wake the waiters at intervals, and unsubscribe when there are none or the client was replaced."""
        client = self._jetstream.client
        try:
            await asyncio.sleep(_POLL_S)
            while feed.waiters and subscription is not None and client is self._jetstream.client:
                feed.wake()
                await asyncio.sleep(_POLL_S)
        finally:
            if self._feeds.get(stream) is feed:
                del self._feeds[stream]
            feed.wake()
        if subscription is not None:
            with suppress(NatsError, OSError):
                await subscription.unsubscribe()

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
