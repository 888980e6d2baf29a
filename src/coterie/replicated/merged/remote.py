"""The replica of a node, as a mere caller uses it; and the node's side of that.

The function of an update cannot travel. So the caller reads the key, runs the function, and sends the result
as an intent, which the node makes under a dot of its own. Callers thus add nothing to version vectors.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Protocol, TypeAlias, TypeVar

from coterie.errors import Outcome, Unavailable

from ..crdt import CrdtEntries, Dot
from .changes import NO_DOT, Mutator, ReplicaChange
from .local import POLL_S, LocalReplica, Row, Written, patience_s
from .messenger import TIMEOUT_S, Contact, Messenger
from .skew import CheckedClock

__all__ = ["RemoteReplica", "serve_callers"]

T = TypeVar("T")
_Rows: TypeAlias = list[tuple[str, bytes]]


class _Send(Protocol):
    """The signature of `Messenger.ask`."""

    async def __call__(
        self, node: Contact, question: str, body: object, tp: type[T], timeout_s: float, /
    ) -> T: ...


class RemoteReplica:
    """Has the methods of `LocalReplica`."""

    def __init__(self, node: Contact, send: _Send, clock: CheckedClock) -> None:
        self._node, self._send, self._clock = node, send, clock

    async def _ask(self, question: str, body: object, tp: type[T], wait_s: float = 0) -> T:
        try:
            return await self._send(self._node, question, body, tp, TIMEOUT_S + wait_s)
        except Unavailable as error:
            if question != "update":
                error.outcome = Outcome.NOT_APPLIED
            raise

    async def read(self, log: str, key: str, *, fresh: bool) -> CrdtEntries:
        wait_s = patience_s() * fresh
        entries, *time = await self._ask(
            "read", (log, key, fresh, wait_s), tuple[bytes, float, float], wait_s
        )
        self._clock.follow(*time)
        return CrdtEntries.decode(entries)

    async def write(self, log: str, key: str, mutate: Mutator, *, durable: bool) -> Written:
        delta, entries = mutate(before := await self.read(log, key, fresh=durable), NO_DOT)
        if delta is None and not durable:
            return entries, None
        intent, wait_s = delta and ReplicaChange.of(key, before, delta), patience_s() * durable
        stored, dot = await self._ask(
            "update", (log, key, intent, durable, wait_s), tuple[bytes, Dot | None], wait_s
        )
        return CrdtEntries.decode(stored), dot

    async def scan(self, log: str, prefix: str) -> AsyncGenerator[Row, None]:
        key = ""
        while rows := await self._ask("page", (log, prefix, key), _Rows):
            for key, encoded in rows:
                yield key, CrdtEntries.decode(encoded)

    async def subscribe(self, watcher: str, log: str, prefix: str) -> None:
        await self._ask("subscribe", (watcher, log, prefix), object)

    async def poll(self, watcher: str) -> list[Row] | None:
        is_whole, rows = await self._ask("poll", watcher, tuple[bool, _Rows], POLL_S)
        return [(key, CrdtEntries.decode(encoded)) for key, encoded in rows] if is_whole else None

    def unsubscribe(self, watcher: str) -> None:
        """The node notices that nobody polls."""


def serve_callers(local: LocalReplica, messenger: Messenger) -> None:
    """Answer the questions of `RemoteReplica`."""

    async def read(request: tuple[str, str, bool, float]) -> tuple[bytes, float, float]:
        log, key, fresh, wait_s = request
        entries = await local.read(log, key, fresh=fresh, wait_s=wait_s)
        return entries.encode(), messenger.clock.now(), messenger.clock.doubt_s

    async def update(request: tuple[str, str, ReplicaChange | None, bool, float]) -> tuple[bytes, Dot | None]:
        log, key, intent, durable, wait_s = request
        seen = local.follower(log).replica.view.seen
        mutate: Mutator = intent.again(seen) if intent else lambda entries, _: (None, entries)
        entries, dot = await local.change(log, key, mutate, durable=durable, wait_s=wait_s)
        return entries.encode(), dot

    async def page(request: tuple[str, str, str]) -> _Rows:
        return _encoded(local.page(*request))

    async def poll(watcher: str) -> tuple[bool, _Rows]:
        rows = await local.poll(watcher)
        return rows is not None, _encoded(rows or [])

    messenger.serve("read", tuple[str, str, bool, float], read)
    messenger.serve("update", tuple[str, str, ReplicaChange | None, bool, float], update)
    messenger.serve("page", tuple[str, str, str], page)
    messenger.serve("subscribe", tuple[str, str, str], lambda request: local.subscribe(*request))
    messenger.serve("poll", str, poll)


def _encoded(rows: list[Row]) -> _Rows:
    return [(key, entries.encode()) for key, entries in rows]
