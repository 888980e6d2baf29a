"""`Stream`: reads and appends to one stream, over a connection to its leader.

The protocol says neither where a stream ends nor which offset a published message got. So the client
subscribes to the tail of the stream. The broker only delivers chunks that a majority of the replicas has, so
an append is done when its writer sees it there.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count, islice

from ...errors import Outcome, Unavailable
from ...ports.log import Record, Stored
from .config import Address, RabbitConfig
from .connection import Connection
from .protocol import Chunk, Command, message, string, sub_batch, table

__all__ = ["Stream"]

_FIRST = 1
"""Offset 0 has a marker. Without it, an empty stream would look like one whose leader has no majority yet."""
_TAIL = 0
"""The id of the subscription to the tail. Reads of older records take the other ids."""
_MAX_FETCHES = 8
_APPENDER, _MARKER = 0, 1
"""The ids of the publishers."""
_AT_LAST_CHUNK, _AT_OFFSET = b"\0\2", b"\0\4"
_CREDIT = 64
"""How many chunks the broker may send ahead."""
_RECENT_BYTES, _RECENT_CHUNKS = 512 * 1024, 256
_READ_BYTES = 4 * 1024 * 1024
_READ_AHEAD = 7
"""For how many more reads a fetch takes records. The broker needs much longer to seek than to send."""


class Stream(Connection):
    """A connection that serves one stream, and keeps its newest chunks in memory."""

    def __init__(self, config: RabbitConfig, leader: Address, name: str) -> None:
        super().__init__(config, leader)
        self.name = name
        self.end: int = 0
        """The offset after the last record that has arrived."""
        self._recent: deque[Chunk] = deque()
        self._recent_bytes = 0
        self._fetched: Sequence[Chunk] = ()
        """Older chunks that the last read has fetched. The next one is likely to continue there."""
        self._delivered = 0
        self._published = count(1)
        self._appends: dict[bytes, int] = {}
        """The appends under way, by id: the offset of each, or 0 until it is known."""
        self._fetch_ids = deque(range(_TAIL + 1, 256))
        self._fetches = asyncio.Semaphore(_MAX_FETCHES)

    async def _handshake(self) -> None:
        await super()._handshake()
        await self._declare(_APPENDER, "")
        await self._subscribe(_TAIL, _AT_LAST_CHUNK, _CREDIT, self._follow)
        await self.catch_up()
        if not self.end:
            # The broker deduplicates by the name of a publisher, so it stores only the first marker.
            await self._declare(_MARKER, "coterie-marker")
            self._publish(_MARKER, 1, sub_batch([message(Record(b""))], b"marker"))
            await self.expect(lambda: self.end > 0)

    async def catch_up(self) -> None:
        """Return when everything has arrived that was acknowledged before the call.

        Credit makes the broker send the chunks that it has, and it answers the next request only after that.
        """
        while True:
            before = self._delivered
            self._grant(_TAIL, 0)
            await self.call(Command.QUERY_SEQUENCE, string("coterie-marker") + string(self.name))
            # After more chunks than that, the broker may have held some back for lack of credit.
            if self._delivered - before < _CREDIT // 2:
                return

    async def append(self, messages: Sequence[bytes], id_: bytes) -> int:
        """Store `messages` atomically, and return the offset of the first. `id_` must be unique."""
        if self.closed:
            raise self.unavailable(self.closed)
        self._appends[id_] = 0
        try:
            self._publish(_APPENDER, next(self._published), sub_batch(messages, id_))
            await self.expect(lambda: self._appends[id_] > 0)
        except Unavailable as error:
            error.outcome = Outcome.UNKNOWN
            raise
        finally:
            offset = self._appends.pop(id_)
        return offset

    async def read(self, offset: int, limit: int) -> tuple[Stored, ...]:
        """Return up to `limit` records from `offset` on."""
        offset = max(offset, _FIRST)
        await self.catch_up()
        if offset >= self.end:
            return ()
        chunks: Sequence[Chunk] = self._fetched
        if self._recent and offset >= self._recent[0].first:
            chunks, self._fetched = self._recent, ()
        elif limit == 1:  # A lookup, or a search for the oldest record that has not expired.
            chunks = await self._fetch(offset, 1, 0)
        elif not chunks or not chunks[0].first <= offset <= chunks[-1].end - limit:
            chunks = self._fetched = await self._fetch(offset, limit, _READ_AHEAD * limit)
        records = (stored for chunk in chunks if chunk.end > offset for stored in chunk.records(offset))
        return tuple(islice(records, limit))

    async def wait(self, offset: int, within_s: float) -> bool:
        """Return whether there is a record at `offset` or after it within `within_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self.until(lambda: self.end > max(offset, _FIRST))
                return True
        await self.catch_up()  # Fails if the silence is due to a broker that hangs.
        return False

    def close(self, reason: str = "was disconnected by the client") -> None:
        super().close(reason)
        self._recent.clear()
        self._fetched = ()

    async def _fetch(self, offset: int, limit: int, ahead: int) -> list[Chunk]:
        """Return chunks from `offset` on with `limit` records, and `ahead` more if they are small."""
        chunks: list[Chunk] = []
        await self._fetches.acquire()
        # Ids are used in turn, because chunks can still arrive for a subscription that has just ended.
        subscription, end, granted = self._fetch_ids.popleft(), self.end, 1

        def arrived() -> bool:
            return len(chunks) >= granted or (bool(chunks) and chunks[-1].end >= end)

        try:
            await self._subscribe(subscription, _AT_OFFSET + offset.to_bytes(8), granted, chunks.append)
            while True:
                await self.expect(arrived)
                found = sum(chunk.end - max(chunk.first, offset) for chunk in chunks)
                size = sum(len(chunk.data) for chunk in chunks)
                full = size >= (_READ_BYTES if found < limit else _RECENT_BYTES)
                if found >= limit + ahead or full or chunks[-1].end >= end:
                    return chunks
                more = min(granted, _CREDIT, limit + ahead - found)
                self._grant(subscription, more)
                granted += more
        finally:
            self.subscriptions.pop(subscription, None)
            self.start(Command.UNSUBSCRIBE, bytes((subscription,)))
            self._fetch_ids.append(subscription)
            self._fetches.release()

    def _follow(self, chunk: Chunk) -> None:
        self._grant(_TAIL, 1)
        self._delivered += 1
        self.end = chunk.end
        for id_, offset in self._appends.items():
            self._appends[id_] = offset or chunk.find(id_) or 0
        recent = self._recent
        recent.append(chunk)
        self._recent_bytes += len(chunk.data)
        while len(recent) > _RECENT_CHUNKS or (len(recent) > 1 and self._recent_bytes > _RECENT_BYTES):
            self._recent_bytes -= len(recent.popleft().data)

    async def _subscribe(self, id_: int, start: bytes, credit: int, deliver: Callable[[Chunk], None]) -> None:
        self.subscriptions[id_] = deliver
        await self.call(
            Command.SUBSCRIBE, bytes((id_,)) + string(self.name) + start + credit.to_bytes(2) + table({})
        )

    def _grant(self, subscription: int, credit: int) -> None:
        self.send(Command.CREDIT, struct.pack(">BH", subscription, credit))

    async def _declare(self, publisher: int, name: str) -> None:
        await self.call(Command.DECLARE_PUBLISHER, bytes((publisher,)) + string(name) + string(self.name))

    def _publish(self, publisher: int, number: int, entry: bytes) -> None:
        self.send(Command.PUBLISH, struct.pack(">BIQ", publisher, 1, number) + entry)
