"""A client's proxy for the replica of a node, and the node's handlers for the proxy's requests.

An update's function cannot be sent to a node. So the client reads the key, runs the function, and sends the
delta, which the node redoes under its own writer id. Clients thus add nothing to version vectors.
"""

from collections.abc import AsyncGenerator
from typing import Protocol

from coterie.errors import Outcome, Unavailable

from ...crdt import CrdtEntries, Dot
from ..peers.messenger import TIMEOUT_S, Contact, Messenger
from ..skew import CheckedClock
from ..state.changes import NO_DOT, Mutator, ReplicaChange
from .local import POLL_S, LocalReplica, Row, Written, engine_timeout_s

_Rows = list[tuple[str, bytes]]


class _Send(Protocol):
    """The signature of `Messenger.ask`."""

    async def __call__[T](
        self, node: Contact, method: str, body: object, tp: type[T], timeout_s: float, /
    ) -> T: ...


class RemoteReplica:
    """A client's proxy for the replicas of one node, with the same operations as `LocalReplica`."""

    def __init__(self, node: Contact, send: _Send, clock: CheckedClock) -> None:
        self._node = node
        self._send = send
        self._clock = clock

    async def _ask[T](self, method: str, body: object, tp: type[T], wait_s: float = 0) -> T:
        try:
            return await self._send(self._node, method, body, tp, TIMEOUT_S + wait_s)
        except Unavailable as error:
            if method != "update":
                error.outcome = Outcome.NOT_APPLIED
            raise

    async def read(self, log: str, key: str, *, fresh: bool) -> CrdtEntries:
        wait_s = engine_timeout_s() if fresh else 0.0
        entries, time_s, doubt_s = await self._ask(
            "read", (log, key, fresh, wait_s), tuple[bytes, float, float], wait_s
        )
        self._clock.follow(time_s, doubt_s)
        return CrdtEntries.decode(entries)

    async def write(self, log: str, key: str, mutate: Mutator, *, durable: bool) -> Written:
        before = await self.read(log, key, fresh=durable)
        delta, entries = mutate(before, NO_DOT)
        if delta is None and not durable:
            return entries, None
        intent = None if delta is None else ReplicaChange.of(key, before, delta)
        wait_s = engine_timeout_s() if durable else 0.0
        stored, dot = await self._ask(
            "update", (log, key, intent, durable, wait_s), tuple[bytes, Dot | None], wait_s
        )
        return CrdtEntries.decode(stored), dot

    async def scan(self, log: str, prefix: str) -> AsyncGenerator[Row]:
        key = ""
        while rows := await self._ask("page", (log, prefix, key), _Rows):
            for key, encoded in rows:
                yield key, CrdtEntries.decode(encoded)

    async def subscribe(self, watcher: str, log: str, prefix: str) -> None:
        await self._ask("subscribe", (watcher, log, prefix), object)

    async def poll(self, watcher: str) -> list[Row] | None:
        is_complete, rows = await self._ask("poll", watcher, tuple[bool, _Rows], POLL_S)
        if not is_complete:
            return None
        return [(key, CrdtEntries.decode(encoded)) for key, encoded in rows]

    def unsubscribe(self, watcher: str) -> None:
        """Do nothing, because the node expires a subscription that is no longer polled."""


def serve_clients(local: LocalReplica, messenger: Messenger) -> None:
    """Register this node's handlers for the requests that clients send through `RemoteReplica`."""

    async def read(request: tuple[str, str, bool, float]) -> tuple[bytes, float, float]:
        log, key, fresh, wait_s = request
        entries = await local.read(log, key, fresh=fresh, wait_s=wait_s)
        return entries.encode(), messenger.clock.now(), messenger.clock.doubt_s

    async def update(request: tuple[str, str, ReplicaChange | None, bool, float]) -> tuple[bytes, Dot | None]:
        log, key, intent, durable, wait_s = request
        seen = local.follower(log).replica.view.seen
        mutate = _no_change if intent is None else intent.as_mutator(seen)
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


def _no_change(entries: CrdtEntries, _dot: Dot) -> tuple[None, CrdtEntries]:
    return None, entries


def _encoded(rows: list[Row]) -> _Rows:
    return [(key, entries.encode()) for key, entries in rows]
