"""`/edge`: the WebSocket over which edge nodes sync. See docs/edge.md."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from ..edge.centre import CentreBlock
from ..errors import InvalidArgument, NotFound, Unavailable
from ..runtime import Runtime
from .access import Access, check_same_site, unauthorized
from .exchange import NDJSON, Exchange
from .guard import RequestGuard
from .request import Receive, Send

__all__ = ["serve_edge"]


class _AsgiLink:
    def __init__(self, receive: Receive, send: Send) -> None:
        self._receive, self._send = receive, send

    async def send(self, message: bytes) -> None:
        await self._send({"type": "websocket.send", "bytes": message})

    async def receive(self) -> bytes:
        message: bytes | None = (await self._receive()).get("bytes")
        if message is None:
            raise Unavailable("the edge has left")
        return message


async def serve_edge(
    runtime: Runtime | None,
    access: Access,
    exchange: Exchange,
    guard: RequestGuard,
    receive: Receive,
    *,
    limit: int,
) -> None:
    """Authenticate an edge, and serve it until it leaves or its credential ends."""
    check_same_site("POST", exchange.headers, "only edge nodes connect here")
    if not await access.check(exchange):
        return
    if exchange.principal is not None and not exchange.principal.name:
        raise unauthorized("this needs a token", b"Bearer")
    if runtime is None or not runtime.config.edge_maps:
        raise NotFound(
            "this node serves no edges", hint="start it with --edge-maps and the names of the maps"
        )
    if not exchange.websocket:
        raise InvalidArgument("this path takes a WebSocket", hint="a proxy must pass the Upgrade header on")
    centre = runtime.block(CentreBlock)
    guard.answered()  # The session has time limits of its own.
    with centre.admit(exchange.principal, guard.close, limit) as session, suppress(OSError):
        access.watch_revocation(exchange, guard)
        await exchange.start_stream(NDJSON)
        async with asyncio.timeout(min(exchange.expires - runtime.ports.clock.time(), 86400)):
            await session.serve(_AsgiLink(receive, exchange.send))
