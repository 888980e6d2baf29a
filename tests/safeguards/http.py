"""What the gateway's HTTP server must get right, and its fuzzer must notice."""

from __future__ import annotations

from typing import Any

import h11
import pytest

from coterie.gateway import connection, websocket

from .switches import safeguard
from .wrapping import Altered, around, nothing


@safeguard("whole bodies")
def lose_a_byte(patch: pytest.MonkeyPatch) -> None:
    """The first byte of each part of a body is lost."""

    @around(patch, connection._Request, "add_body")
    def _(add_body: Any, request: Any, event: Any) -> None:
        add_body(request, h11.Data(event.data[1:]) if isinstance(event, h11.Data) else event)


@safeguard("paths without queries")
def take_the_target_for_the_path(patch: pytest.MonkeyPatch) -> None:
    """The raw path of a request includes its host and its query."""
    around(patch, connection, "_scope")(lambda scope, head: scope(head) | {"raw_path": head.target})


@safeguard("WebSockets close")
def stay_open(patch: pytest.MonkeyPatch) -> None:
    """The connection stays open after the client has closed its WebSocket."""

    @around(patch, websocket.WebSocket, "__init__")
    def _(init: Any, socket: Any, head: h11.Request, transport: Any, *more: Any) -> None:
        init(socket, head, Altered(transport, close=nothing), *more)


@safeguard("WebSockets answer pings")
def ignore_pings(patch: pytest.MonkeyPatch) -> None:
    """There is never room for a pong."""
    patch.setattr(websocket, "_MAX_UNREAD_BYTES", 0)
