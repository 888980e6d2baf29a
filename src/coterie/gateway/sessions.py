"""Causal sessions over HTTP: the header and the cookie `coterie-seen`."""

from __future__ import annotations

from collections.abc import MutableMapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ..errors import InvalidArgument
from .request import Headers, Scope, Send, cookie

if TYPE_CHECKING:
    from ..runtime.sessions import Session

__all__ = ["resume_session"]

_SEEN = b"coterie-seen"


def resume_session(session: Session, scope: Scope, send: Send) -> Send:
    """Load a request's token into `session`. Return a `send` that adds the new token to the response.

    Raises `InvalidArgument` for a malformed header. A malformed cookie is replaced: no user could repair it.
    """
    headers: Headers = dict(scope["headers"])
    stale = headers.get(b"coterie-stale", b"false").lower()
    if stale not in {b"true", b"false"}:
        raise InvalidArgument(f"Coterie-Stale must be true or false, not {stale.decode('latin-1')!r:.40}")
    session.stale = stale == b"true"
    stored = cookie(headers, _SEEN.decode())
    if _SEEN in headers:
        session.resume(headers[_SEEN].decode("latin-1"))
    else:
        with suppress(InvalidArgument):
            session.resume(stored)

    async def sending(message: MutableMapping[str, Any]) -> None:
        # A gateway that is mounted behind the middleware has added its own token.
        if message["type"] == "http.response.start" and _SEEN not in dict(message.get("headers", ())):
            token = session.seen
            message["headers"] = [*message.get("headers", ()), (_SEEN, token.encode())]
            if token != stored:  # Otherwise a slow response could overwrite a newer cookie for no reason.
                text = b"%b=%b; Path=/; HttpOnly; SameSite=Lax" % (_SEEN, token.encode())
                secure = b"; Secure" if scope.get("scheme") == "https" else b""
                message["headers"].append((b"set-cookie", text + secure))
        await send(message)

    return sending
