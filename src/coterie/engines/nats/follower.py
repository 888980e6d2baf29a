"""Feeds watches with the changes of the keys under one prefix, as the server sends them."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from contextlib import suppress

from nats.errors import Error as NatsError

from ...errors import CoterieError
from ...ports.background import cancel_and_wait
from ...ports.store import Change
from ..common.feed import MAX_BUFFERED_CHANGES, Feed, Source
from .consumer import Consumer
from .jetstream import ApiError, JetStream
from .keyspace import Keyspace
from .records import decode
from .subjects import filter_of, key_of

__all__ = ["Follower"]

_log = logging.getLogger("coterie.nats")
_RETRY_S = 0.1
_NEAR = 4
"""With so few messages behind it, a change is shown at once."""
_MAX_REPEATS = 8
"""How often a key may change while the watches are behind. The stream keeps 16 messages of it."""


class _Behind(Exception):
    """The stream may have dropped a change that the watches have not seen."""


class Follower:
    """Follows the stream while its feed has watches. When it loses track, they start over with a snapshot."""

    def __init__(self, jetstream: JetStream, keyspace: Keyspace, source: Source, prefix: str) -> None:
        self.feed: Feed = Feed(source, self._follow)
        self._jetstream = jetstream
        self._keyspace = keyspace
        self._filter, self._prefix = filter_of(prefix)
        self._task: asyncio.Task[None] | None = None
        self._ready = asyncio.Event()
        self._commit: list[Change] = []
        """The changes of a commit whose rest is still to come."""
        self._held: list[tuple[Change, ...]] = []
        """Commits that are shown when the watches have caught up."""
        self._changed: Counter[str] = Counter()

    async def close(self) -> None:
        """Stop. Idempotent."""
        if self._task is not None:
            await cancel_and_wait([self._task])

    async def _follow(self) -> None:
        """Return when every later commit will be published."""
        if self._task is None or self._task.done():
            self._task = self._jetstream.background.run("a follower of NATS", self._run)
        await self._ready.wait()

    async def _run(self) -> None:
        while self.feed.watches:
            with suppress(_Behind):
                try:
                    await self._consume()
                except (ApiError, CoterieError, NatsError, OSError) as error:
                    _log.debug("following %s: %s", self._filter, error)
                    await asyncio.sleep(_RETRY_S)

    async def _consume(self) -> None:
        """Publish changes until one was lost."""
        try:
            after = (await self._keyspace.read(())).revision
            stream = self._keyspace.name
            consumer = Consumer(
                self._jetstream, stream, f"{stream}.{self._filter}", self._receive, self._publish
            )
            await consumer.run(after, self._ready.set, lambda: self.feed.watches)
        finally:
            self._ready.clear()
            self._commit.clear()
            self._held.clear()
            self._changed.clear()
            self.feed.lose_track()

    def _receive(self, sequence: int, subject: str, data: bytes, behind: int) -> None:
        record = decode(sequence, data)
        key = key_of(subject[len(self._keyspace.name) + 1 :])
        if self._commit and self._commit[0].version != record.revision:
            raise _Behind
        self._commit.append(Change(key, record.value, record.revision))
        self._changed[key] += 1
        if record.shared > len(self._prefix):
            return  # The next key of the commit has this prefix too.
        self._held.append(tuple(self._commit))
        self._commit.clear()
        if behind <= _NEAR:
            self._publish()
        elif self._changed.total() > MAX_BUFFERED_CHANGES:
            raise _Behind

    def _publish(self) -> None:
        """Show what was held back, unless a change between may be missing."""
        if max(self._changed.values(), default=0) >= _MAX_REPEATS:
            raise _Behind
        for changes in self._held:
            self.feed.publish(changes[0].version, changes)
        self._held.clear()
        self._changed.clear()
