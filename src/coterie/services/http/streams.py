"""Sends the items of a streaming method over HTTP, as newline-delimited JSON or server-sent events."""

import asyncio
from collections.abc import AsyncIterator

from coterie._core.concurrency.background import ignore_error
from coterie._ops.http.exchange import NDJSON, Exchange, StreamFormat
from coterie._ops.http.request import Headers

from ..spec import MethodSpec

SSE = StreamFormat(
    b"text/event-stream",
    item=b"data: %b\n\n",
    error=b"event: error\ndata: %b\n\n",
    end=b"event: end\ndata: null\n\n",
)
"""Server-sent events. The event `end` is for clients that would otherwise connect again."""

_HEAD_AFTER_S = 0.25
"""How long response headers wait for the first item, so that an early error can set the HTTP status."""
_HEARTBEAT_S = 10
"""How often server-sent events include a comment, so that a client can tell a pause from a lost server."""


async def send_stream(exchange: Exchange, method: MethodSpec, items: AsyncIterator[object]) -> None:
    """Send `items`, each as soon as it exists, and close the iterator in any case.

    Raises the errors of the stream. `exchange.status` tells whether the response has begun.
    """
    stream = stream_format(exchange.headers)
    encode = method.result.encode_json
    if stream is SSE:
        exchange.extra.append((b"coterie-heartbeat", b"%d" % _HEARTBEAT_S))
    keeper = asyncio.create_task(_keep_alive(exchange, stream))
    keeper.add_done_callback(ignore_error)  # Some servers raise an error once the client has gone.
    try:
        async for item in items:
            part = stream.item(encode(item))
            if not exchange.status:
                await exchange.start_stream(stream)
            await exchange.send_part(part)
    finally:
        keeper.cancel()
        close = getattr(items, "aclose", None)
        if close is not None:
            await close()
    await exchange.start_stream(stream)
    await exchange.send_part(stream.end(), more=False)


async def _keep_alive(exchange: Exchange, stream: StreamFormat) -> None:
    await asyncio.sleep(_HEAD_AFTER_S)
    await exchange.start_stream(stream)
    await exchange.send_part(b"")  # An ASGI server keeps the head back until there is a part of the body.
    while stream is SSE:
        await asyncio.sleep(_HEARTBEAT_S)
        await exchange.send_part(b":\n\n")


def stream_format(headers: Headers) -> StreamFormat:
    """Return the format that a request's Accept header asks for."""
    if b"text/event-stream" in headers.get(b"accept", b"").lower():
        return SSE
    return NDJSON
