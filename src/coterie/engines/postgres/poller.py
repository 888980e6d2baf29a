"""Polls the database for leases that are due, and for records that callers wait for.

It does so every `poll_s` while a watch or a reader waits, and less often otherwise or if the database answers
slowly. LISTEN would not work behind a pooler.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from ...errors import CoterieError, NotFound
from ...ports.background import Background
from ...ports.entropy import Entropy
from .changes import PRUNE_S
from .config import PostgresConfig
from .connection import PostgresConnection

__all__ = ["Place", "Poller"]

Place = tuple[str, int]
OnPoll = Callable[[Sequence[int], bool], Awaitable[None]]
"""Called at each poll with the leases that are due, and whether it is time to delete old changes."""

# The leases that are due, and in how many seconds the next one ends.
_LEASES = """
SELECT id, extract(epoch FROM ends - clock_timestamp())::double precision AS due_s FROM @.leases
WHERE ends <= clock_timestamp() OR ends = (SELECT min(ends) FROM @.leases WHERE ends > clock_timestamp())
ORDER BY ends LIMIT 100
"""
_ENDS = """
SELECT t.id, b.first, b.next FROM unnest($1::text[], $2::int[]) WITH ORDINALITY AS w (name, partition, place)
LEFT JOIN @.topics t ON t.name = w.name
LEFT JOIN @.bounds b ON b.topic = t.id AND b.partition = w.partition ORDER BY w.place
"""
_IDLE_S = 0.5
_LEASES_S = 0.1
"""How often leases are read, at least while somebody watches: no lease is shorter."""
_PAUSE_PER_POLL = 4
"""How many times as long as a poll the pause after it is: polls take at most a fifth of the time."""
_log = logging.getLogger("coterie.postgres")


class _Reader:
    """A caller that waits for a record at or beyond `offset`."""

    __slots__ = ("future", "offset", "topic")

    def __init__(self, topic: int, offset: int, future: asyncio.Future[None]) -> None:
        self.topic = topic
        self.offset = offset
        self.future = future


class Poller:
    """Wakes the readers of the log, and tells the store when there is something to do."""

    def __init__(self, connection: PostgresConnection, config: PostgresConfig, entropy: Entropy) -> None:
        self._connection = connection
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._leases = _LEASES.replace("@", config.schema)
        self._ends = _ENDS.replace("@", config.schema)
        self._readers: dict[Place, list[_Reader]] = {}
        self._appended: dict[Place, int] = {}
        """The offset of this client's last append to each partition."""
        self._idle = True
        self._woken = asyncio.Event()
        self._background = Background(entropy.random)

    def start(self, on_poll: OnPoll, *, watched: Callable[[], bool]) -> None:
        """Begin to poll. It does so more often while `watched` says that there are watches."""
        self._background.run("the poller of PostgreSQL", partial(self._run, on_poll, watched))

    def appended(self, place: Place, offset: int) -> None:
        """Wake the readers of a record that this client has appended. They need no poll."""
        self._appended[place] = offset
        for reader in self._readers.get(place, ()):
            if reader.offset <= offset and not reader.future.done():
                reader.future.set_result(None)

    def wake(self) -> None:
        """Poll soon."""
        self._woken.set()

    async def wait_record(self, place: Place, topic: int, offset: int) -> None:
        """Return when the partition `place` has a record at or beyond `offset`. `topic` is the topic's id."""
        reader = _Reader(topic, offset, self._loop.create_future())
        self._readers.setdefault(place, []).append(reader)
        if self._idle or self._appended.get(place, -1) >= offset:
            self._woken.set()
        try:
            await reader.future
        finally:
            readers = self._readers.get(place, [])
            if reader in readers:
                readers.remove(reader)
            if not readers:
                self._readers.pop(place, None)

    def wake_all(self) -> None:
        """Wake all readers: the log was closed."""
        for reader in [reader for readers in self._readers.values() for reader in readers]:
            if not reader.future.done():
                reader.future.set_result(None)

    async def close(self) -> None:
        """Stop polling."""
        self.wake_all()
        await self._background.stop()

    async def _run(self, on_poll: OnPoll, watched: Callable[[], bool]) -> None:
        pruned, leases_at = self._loop.time(), 0.0
        while True:
            began = self._loop.time()
            busy = bool(self._readers or watched())
            self._idle = not busy
            try:
                deadline = began + self._config.operation_timeout_s
                due: list[int] = []
                if began >= leases_at:
                    due, next_s = await self._look_at_leases(deadline)
                    leases_at = self._loop.time() + min(next_s, _LEASES_S if busy else _IDLE_S)
                prune = began > pruned + PRUNE_S
                await on_poll(due, prune)
                if prune:
                    pruned = began
                await self._wake_readers(deadline)
            except CoterieError as error:
                _log.warning("a poll failed: %s", error)
                leases_at = max(leases_at, self._loop.time() + _LEASES_S)
            now = self._loop.time()
            pause_s = max(self._config.poll_s, _PAUSE_PER_POLL * (now - began)) if busy else _IDLE_S
            timer = self._loop.call_later(min(pause_s, max(leases_at - now, 0.005), _IDLE_S), self._woken.set)
            await self._woken.wait()
            timer.cancel()
            self._woken.clear()

    async def _look_at_leases(self, deadline: float) -> tuple[list[int], float]:
        """Return the leases that are due, and in how many seconds the next one ends."""
        leases = await self._connection.fetch(self._leases, deadline=deadline)
        due = [row["id"] for row in leases if row["due_s"] <= 0]
        return due, min((max(row["due_s"], 0.005) for row in leases if row["due_s"] > 0), default=_IDLE_S)

    async def _wake_readers(self, deadline: float) -> None:
        """Wake the readers whose records can be read."""
        places = list(self._readers)
        if places:
            names, partitions = zip(*places, strict=True)
            rows = await self._connection.fetch(self._ends, names, partitions, deadline=deadline)
            for place, (topic, first, following) in zip(places, rows, strict=True):
                for reader in self._readers.get(place, ()):
                    _answer(reader, place, topic, first, following)


def _answer(reader: _Reader, place: Place, topic: int | None, first: int, following: int) -> None:
    if reader.future.done():
        return
    if topic != reader.topic:
        reader.future.set_exception(NotFound(f"the topic {place[0]!r} was deleted"))
    elif following > max(reader.offset, first):
        reader.future.set_result(None)
