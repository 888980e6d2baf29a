"""`/edge`: the WebSocket over which edge nodes sync. See docs/how-to/replication/edge.md."""

import asyncio
from contextlib import suppress

from coterie import Principal
from coterie._core.kernel.runtime import Runtime
from coterie._core.ranges import DAY_S
from coterie._ops.http.access import unauthorized
from coterie._ops.http.api_keys import ApiKeys
from coterie._ops.http.app import Gateway
from coterie._ops.http.exchange import NDJSON, Exchange
from coterie.errors import InvalidArgument, NotFound, PermissionDenied, Unavailable

from ..settings import EdgeSettings
from .block import CentreBlock
from .session import EdgeSession


class _AsgiLink:
    def __init__(self, exchange: Exchange) -> None:
        self._receive = exchange.receive
        self._send = exchange.send

    async def send(self, message: bytes) -> None:
        await self._send({"type": "websocket.send", "bytes": message})

    async def receive(self) -> bytes:
        message: bytes | None = (await self._receive()).get("bytes")
        if message is None:
            raise Unavailable("the edge disconnected")
        return message


def _is_device(runtime: Runtime, who: Principal | None) -> bool:
    """Return whether `who` is a service without operator rights, whose API key may be renewed on connect."""
    if who is None or who.kind != "service":
        return False
    denied = runtime.app.authorizer.admit
    return bool(denied(who, "view", "console") and denied(who, "manage", "the cluster"))


async def serve_edge(runtime: Runtime, gateway: Gateway, exchange: Exchange) -> None:
    """Authorize an edge, renew its API key, and serve it until it disconnects or its credential expires."""
    access = gateway.access
    config = gateway.config
    guard = exchange.guard
    if b"origin" in exchange.headers or b"sec-fetch-site" in exchange.headers:
        access.denied("connect", "as an edge", "the request comes from a web page")
        raise PermissionDenied("only edge nodes may connect here, not web pages")
    access.authorize(exchange, "connect", "as an edge")
    if not runtime.config.of(EdgeSettings).edge_maps:
        raise NotFound(
            "this node serves no edges", hint="start it with --edge-maps and the names of the maps"
        )
    if not exchange.websocket:
        raise InvalidArgument(
            "this path requires a WebSocket", hint="a proxy must pass the Upgrade header on"
        )
    block = runtime.block(CentreBlock)
    who = exchange.principal
    session = EdgeSession(block.centre, who, _AsgiLink(exchange), config.max_timeout_s)

    async def renew() -> None:
        if exchange.credential and config.api_keys and _is_device(runtime, who):
            with suppress(Unavailable):
                exchange.expires = await ApiKeys(runtime).renew(exchange.credential) or exchange.expires
        if who is not None and who.kind != "user":  # An identity provider renews its tokens all the time.
            session.record.expires = exchange.expires

    async def check_credential() -> None:
        await access.authenticate(exchange)
        if exchange.principal != who:
            raise unauthorized("the session has ended", b"Bearer")
        if exchange.expires < runtime.ports.clock.time() + 2 * DAY_S:  # Or the next connection does it.
            await renew()

    await renew()
    guard.answered()  # The session has time limits of its own.
    with block.admit(session, guard.close), suppress(OSError):
        guard.keep_checking(check_credential, config.heartbeat_s)
        await exchange.start_stream(NDJSON)
        async with asyncio.timeout(DAY_S):  # A new handshake picks up rotated certificates.
            await session.serve()
