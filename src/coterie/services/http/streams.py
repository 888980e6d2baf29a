"""Sends the items of a stream, each as soon as it exists."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from ..spec import MethodSpec
from coterie._core.gateway.exchange import Exchange, stream_format

__all__ = ["send_stream"]

_HEAD_AFTER_S = 0.25
"""The head of the response is sent after this time at the latest. An earlier error has its own status."""


async def send_stream(exchange: Exchange, method: MethodSpec, items: AsyncIterator[Any]) -> None:
    """Send `items`, each as soon as it exists, and close the iterator in any case.

    Raises the errors of the stream. `exchange.status` tells whether the response has begun.
    """
    stream = stream_format(exchange.headers)
    encode = method.result.encode_json
    starter = asyncio.create_task(_start_late(exchange))
    try:
        async for item in items:
            part = stream.item(encode(item))
            if not exchange.status:
                await exchange.start_stream(stream)
            await exchange.send_part(part)
    finally:
        starter.cancel()
        close = getattr(items, "aclose", None)
        if close is not None:
            await close()
    await exchange.start_stream(stream)
    await exchange.send_part(stream.end(), more=False)


async def _start_late(exchange: Exchange) -> None:
    await asyncio.sleep(_HEAD_AFTER_S)
    await exchange.start_stream(stream_format(exchange.headers))
    await exchange.send_part(b"")  # An ASGI server keeps the head back until there is a part of the body.
