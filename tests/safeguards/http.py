"""What the gateway's HTTP server must get right, and its fuzzer must notice."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiohttp import web

from coterie.gateway import app, asgi, caching, handler

from .switches import safeguard
from .wrapping import around, await_nothing


@safeguard("whole bodies")
def lose_a_byte(patch: pytest.MonkeyPatch) -> None:
    """The first byte of each part of a body is lost."""

    @around(patch, asgi.HttpCall, "receive")
    async def _(receive: Any, call: Any) -> Any:
        message = await receive(call)
        return message | {"body": message.get("body", b"")[1:]}


@safeguard("paths without queries")
def take_the_target_for_the_path(patch: pytest.MonkeyPatch) -> None:
    """The raw path of a request includes its host and its query."""
    around(patch, asgi, "_scope")(
        lambda scope, request: scope(request) | {"raw_path": request.raw_path.encode()}
    )


@safeguard("trailers end the connection")
def go_on_after_trailers(patch: pytest.MonkeyPatch) -> None:
    """A request with trailers is followed by the next one."""
    patch.setattr(handler.Handler, "may_have_trailers", False)


@safeguard("WebSockets close")
def stay_open(patch: pytest.MonkeyPatch) -> None:
    """The connection stays open after the client has closed its WebSocket."""

    @around(patch, web.WebSocketResponse, "close")
    async def _(_close: Any, socket: Any, **_options: Any) -> None:
        while socket._req.transport is not None:
            await asyncio.sleep(0)
        socket._set_closed()


@safeguard("WebSockets answer pings")
def ignore_pings(patch: pytest.MonkeyPatch) -> None:
    """There is never a pong."""
    patch.setattr(web.WebSocketResponse, "pong", await_nothing)


@safeguard("private answers")
def share_every_answer(patch: pytest.MonkeyPatch) -> None:
    """The answer to any GET is public."""
    patch.setattr(caching.Caching, "is_public", lambda _, exchange: exchange.method in caching.READS)


@safeguard("a GET only reads")
def let_a_get_write(patch: pytest.MonkeyPatch) -> None:
    """A GET may have effects, as a POST may."""
    patch.setattr(app, "Caller", lambda: None)
