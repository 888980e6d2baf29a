"""Causal sessions over HTTP: the header `Coterie-Seen` and the cookie `coterie-seen-APP`."""

from __future__ import annotations

from collections.abc import MutableMapping
from contextlib import suppress
from typing import Any

from ..errors import InvalidArgument
from coterie.replicated.merged.session import Session, Sessions
from .request import Scope, Send, cookie

__all__ = ["resume_session"]

_SEEN = b"coterie-seen"
_MAX_TOKENS = 16


def resume_session(sessions: Sessions, scope: Scope, send: Send) -> tuple[Session, Send]:
    """Return the session of a request, and a `send` that adds its new token to the response.

    Raises `InvalidArgument` for a malformed header. A malformed cookie is replaced: no user could repair it.
    """

    def values(header: bytes) -> list[bytes]:
        return [value for name, value in scope["headers"] if name == header]

    stale = b",".join(values(b"coterie-stale")).decode("latin-1").lower()
    if stale not in {"", "true", "false"}:
        raise InvalidArgument(f"Coterie-Stale must be true or false, not {stale!r:.40}")
    session = sessions.start()
    session.stale = stale == "true"
    name = f"coterie-seen-{sessions.app}"  # Apps on one host share cookies, whatever their ports.
    stored = cookie({b"cookie": b";".join(values(b"cookie"))}, name)
    tokens = b",".join(values(_SEEN) or [b"cookie"]).decode("latin-1").split(",")
    if len(tokens) > _MAX_TOKENS:
        raise InvalidArgument(f"Coterie-Seen has {len(tokens)} tokens; the limit is {_MAX_TOKENS}")
    for each in dict.fromkeys(map(str.strip, tokens)):
        if each != "cookie":
            session.resume(each)
        else:
            with suppress(InvalidArgument):
                session.resume(stored)

    async def sending(message: MutableMapping[str, Any]) -> None:
        # A gateway that is mounted behind the middleware has added its own token.
        if message["type"] == "http.response.start" and _SEEN not in dict(message.get("headers", ())):
            token = session.seen
            message["headers"] = [*message.get("headers", ()), (_SEEN, token.encode())]
            if token != stored:  # Otherwise a slow response could overwrite a newer cookie for no reason.
                text = f"{name}={token}; Path=/; HttpOnly; SameSite=Lax".encode()
                secure = b"; Secure" if scope.get("scheme") == "https" else b""
                message["headers"].append((b"set-cookie", text + secure))
        await send(message)

    return session, sending
