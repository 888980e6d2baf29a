"""`/topics/NAME`: the events of a topic as server-sent events or over a WebSocket. See docs/browsers.md."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Annotated, Any, NamedTuple
from urllib.parse import parse_qsl

import msgspec

from ..errors import (
    InvalidArgument,
    InvalidConfiguration,
    NotFound,
    Overloaded,
    PermissionDenied,
    Unavailable,
)
from ..events.events import Event
from ..events.positions import Start, parse_start
from ..events.reading import Gap, Position
from ..events.topic import Topic
from ..kernel.sessions.session import Sessions
from ..ports.codec import UNENCODABLE, codec_for
from .access import Access, unauthorized
from .backend import Backend
from .config import GatewayConfig
from .exchange import DRAINS, JSON, SSE, TOPICS, Exchange
from .guard import RequestGuard
from .request import Disconnected, Receive, check_content_type, read_body
from .tickets import Ticket, Tickets

__all__ = ["PARAMETERS", "TICKETS", "TopicStreams"]

TICKETS = "/tickets"
PARAMETERS = {
    "start": "Where to begin: latest (the default), earliest, an offset, an age such as 10m, or a time.",
    "last_event_id": "Resume behind the message with this id. The header Last-Event-ID takes precedence.",
    "key": "Only the events with this key.",
    "ticket": "From POST /topics/NAME/tickets, in place of the token.",
}
_MAX_TICKET_BYTES = 4096
_MAX_PARTITIONS = 256
"""An id has a position for each partition, and must fit into a header."""
_POSITION = re.compile(r"([0-9]{1,16})(?:-([0-9]{1,19}))?(?:_([0-9a-f]{1,12}))?")


class TicketRequest(msgspec.Struct, frozen=True):
    """The body of `POST /topics/NAME/tickets`."""

    key: Annotated[str, msgspec.Meta(max_length=200)] | msgspec.UnsetType = msgspec.UNSET
    ttl_s: Annotated[float, msgspec.Meta(gt=0, le=86400)] = 3600.0


_TICKET_REQUEST = codec_for(TicketRequest)


class _Wanted(NamedTuple):
    """What a client has asked for, and may have."""

    topic: Topic[Any]
    start: Start | list[Position]
    key: str | None
    seconds: float


class TopicStreams:
    """Serves the topics that the configuration names."""

    def __init__(
        self, backend: Backend, config: GatewayConfig, access: Access, sessions: Sessions | None
    ) -> None:
        for name in config.topics:
            if name not in backend.topics:
                hint = f"the app declares: {', '.join(backend.topics) or 'none'}"
                raise InvalidConfiguration(f"[gateway] topics: there is no topic {name!r}", hint=hint)
            if backend.topics[name].partitions > _MAX_PARTITIONS:
                raise InvalidConfiguration(
                    f"[gateway] topics: {name!r} has more than {_MAX_PARTITIONS} partitions",
                    hint="publish what browsers need to a smaller topic",
                )
        self.open: set[RequestGuard] = set()
        self._backend = backend
        self._config = config
        self._access = access
        self._sessions = sessions
        self._ended = False

    def end(self) -> None:
        """Tell all clients, also later ones, to reconnect: this node is shutting down."""
        self._ended = True
        for guard in self.open:
            guard.close()

    @cached_property
    def _tickets(self) -> Tickets:
        return Tickets(self._backend, self._access)

    async def answer(self, exchange: Exchange, guard: RequestGuard) -> None:
        """Answer a request for `/topics/NAME`."""
        name = exchange.path.removeprefix(TOPICS)
        exchange.extra += self._access.check_origin(exchange.headers)
        if exchange.method == "GET":
            await self._stream(await self._authorize(name, exchange), exchange, guard)
        else:
            exchange.extra.append((b"access-control-allow-headers", b"authorization, last-event-id"))
            await exchange.answer_other_method(b"GET, OPTIONS")

    async def _authorize(self, name: str, exchange: Exchange) -> _Wanted:
        query = _query(exchange)
        key, seconds = query.get("key"), self._config.stream_timeout_s
        if "ticket" in query:
            try:
                ticket = await self._tickets.verify(query["ticket"], name, self._time())
                exchange.credential = ticket.credential
                await self._access.check_revocation(exchange)
            except (Overloaded, Unavailable):
                await exchange.start_stream(SSE)  # After a 503, `EventSource` would never reconnect.
                raise
            seconds = min(seconds, ticket.expires - self._time())
            if ticket.key is not None:
                if key not in {None, ticket.key}:
                    raise PermissionDenied("the ticket is for another key")
                key = ticket.key
        else:
            await self._access.authenticate(exchange)
            self._access.authorize(exchange, "subscribe", self._topic(name).name, key or "")
            seconds = min(seconds, exchange.expires - self._time())
        if not exchange.websocket and DRAINS not in exchange.scope.get("extensions", ()):
            # Other servers wait for all responses to end before they announce their shutdown.
            seconds = min(seconds, 2 * self._config.heartbeat_s)
        topic = self._topic(name)
        last = exchange.headers.get(b"last-event-id", b"").decode("latin-1") or query.get("last_event_id")
        start = _positions(last, topic) if last else parse_start(query.get("start", "latest"), self._time())
        return _Wanted(topic, start, key, seconds)

    def _time(self) -> float:
        return self._backend.clock.time()

    def _topic(self, name: str) -> Topic[Any]:
        if name not in self._config.topics:
            hint = "name it in coterie.toml: [gateway] topics = [...]"
            raise NotFound(f"the gateway serves no topic {name[:100]!r}", hint=hint)
        return self._backend.topics[name]

    async def issue_ticket(self, exchange: Exchange, receive: Receive) -> None:
        """Answer an authenticated request for `/topics/NAME/tickets`."""
        if exchange.is_anonymous:
            # What strangers may read needs no ticket, and they must not fill the Store with them.
            raise unauthorized("this needs a token", b"Bearer")
        topic = self._topic(exchange.path.removeprefix(TOPICS).removesuffix(TICKETS))
        self._access.authorize(exchange, "subscribe", topic.name)
        if exchange.method != "POST":
            await exchange.answer_other_method(b"POST, OPTIONS")
            return
        if exchange.scope["query_string"]:  # If `?key=` were ignored, the ticket would allow too much.
            raise InvalidArgument("a ticket takes no query", hint='send JSON: {"key": "ada", "ttl_s": 600}')
        if body := await read_body(receive, exchange.headers, _MAX_TICKET_BYTES):
            check_content_type(exchange.headers.get(b"content-type", b""))
        asked = _TICKET_REQUEST.decode_json(body or b"{}")
        key = None if asked.key is msgspec.UNSET else asked.key
        self._access.authorize(exchange, "subscribe", topic.name, key or "")
        now = self._time()
        ttl_s = max(0.0, min(asked.ttl_s, exchange.expires - now))
        claims = Ticket(topic.name, key, now + ttl_s, exchange.credential)
        ticket = await self._tickets.issue(claims, ttl_s)
        answer = msgspec.json.encode({"ticket": ticket, "ttl_s": ttl_s})
        await exchange.respond(200, [*JSON, (b"cache-control", b"no-store")], answer)

    async def _stream(self, wanted: _Wanted, exchange: Exchange, guard: RequestGuard) -> None:
        """Send events until the client leaves or its time is up.

        The stream begins before anything can fail temporarily: `EventSource` reconnects after a
        stream has ended, but never after a status such as 503.
        """
        await exchange.start_stream(SSE)
        if not exchange.websocket:  # Clients that lose a node together must not all return together.
            await exchange.send_part(b"retry: %d\n\n" % (500 + self._backend.entropy.randbelow(1500)))
        if self._ended:
            raise Unavailable("the node is shutting down", hint="ask another node")
        if len(self.open) >= (limit := self._config.max_topic_streams):
            raise Overloaded(f"{limit} clients follow topics, which is the limit", hint="try again later")
        guard.called(wanted.seconds + self._config.stall_timeout_s, watch_now=True)
        self._access.watch_revocation(exchange, guard)
        self.open.add(guard)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wanted.seconds):
                    await self._follow(wanted, exchange)
        finally:
            self.open.discard(guard)
        guard.answered()
        await self._unless_stalled(exchange.end_stream())

    async def _follow(self, wanted: _Wanted, exchange: Exchange) -> None:
        tail = self._backend.tail(wanted.topic)
        async with tail.reader(wanted.start, wanted.key) as reader:
            found: Event[Any] | Gap | None = None  # The first message gives the client an id to resume at.
            while True:
                message = _message(wanted.topic, found)
                if self._sessions is not None and isinstance(found, Event):
                    message["seen"] = self._sessions.start(reader.seen).seen
                await self._send(exchange, message, _id(reader.positions))
                found = None
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._config.heartbeat_s):
                        found = await reader.next()

    async def _send(self, exchange: Exchange, message: dict[str, Any], id_: str) -> None:
        if exchange.websocket:
            part = msgspec.json.encode(message | {"id": id_})
        else:
            fields = (message["type"].encode(), id_.encode(), msgspec.json.encode(message))
            part = b"event: %b\nid: %b\ndata: %b\n\n" % fields
        await self._unless_stalled(exchange.send_part(part))

    async def _unless_stalled(self, sending: Awaitable[None]) -> None:
        try:
            async with asyncio.timeout(self._config.stall_timeout_s):
                await sending
        except OSError as error:  # A timeout, or how an ASGI server says that the client has left.
            raise Disconnected from error


def _message(topic: Topic[Any], found: Event[Any] | Gap | None) -> dict[str, Any]:
    if found is None:
        return {"type": "heartbeat"}
    if isinstance(found, Gap):
        return {"type": "gap", "reason": f"partition {found.partition}: {found.reason}"}
    try:
        value = msgspec.Raw(topic.codec.encode_json(found.value))
    except UNENCODABLE as error:
        return _message(topic, Gap(found.partition, f"JSON cannot express offset {found.offset}: {error}"))
    return {"type": "message", "key": found.key, "time": found.time, "value": value}


def _query(exchange: Exchange) -> dict[str, str]:
    pairs = parse_qsl(exchange.scope["query_string"].decode("latin-1"), keep_blank_values=True)
    query = dict(pairs)
    if len(query) < len(pairs) or query.keys() - PARAMETERS.keys():
        hint = f"there are: {', '.join(PARAMETERS)}"
        raise InvalidArgument("the query has an unknown or repeated parameter", hint=hint)
    return query


def _id(positions: Sequence[Position]) -> str:
    """Return the id of a message: `12.0.7-3_69` is three positions, the last with a `number` and a time."""
    return ".".join(
        [
            f"{offset}{f'-{number}' if number else ''}{f'_{before:x}' if before else ''}"
            for offset, number, before in positions
        ]
    )


def _positions(id_: str, topic: Topic[Any]) -> list[Position]:
    found = [_POSITION.fullmatch(each) for each in id_.split(".")]
    fewest = 1 if topic.at else topic.binding().routing.layout.base  # Partitions may have been added since.
    if not all(found) or not fewest <= len(found) <= topic.partitions:
        raise InvalidArgument(
            f"{id_[:100]!r} is not the id of a message of the topic {topic.name!r}",
            hint="send the last id unchanged, or leave it out and use start=",
        )
    return [Position(int(each[1]), int(each[2] or 0), int(each[3] or "0", 16)) for each in found if each]
