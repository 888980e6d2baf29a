"""Tickets let a browser read one topic for a while, without knowing the gateway's token.

`EventSource` and `WebSocket` cannot send an Authorization header, and the token allows every call. A ticket
is signed (HMAC-SHA256) with the token, or another key that the nodes share, so none has to store it.
"""

from __future__ import annotations

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode

import msgspec

from .problems import HttpError

__all__ = ["Ticket"]


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """The permission to read `topic` until `expires`, in seconds since 1970: all of it, or only one `key`."""

    topic: str
    key: str | None
    expires: float
    tenant: str = ""
    credential: str = ""
    """That of the request for the ticket. Revoking it revokes the ticket."""

    def signed(self, token: str) -> str:
        """Return the ticket as text that is safe in a URL."""
        claims = _text(msgspec.msgpack.encode(self))
        return f"{claims}.{_signature(claims, token)}"

    @classmethod
    def verified(cls, text: str, keys: tuple[str, ...], topic: str, now: float) -> Ticket:
        """Return the ticket in `text`; raise a 401 unless it is genuine, for `topic`, and valid `now`."""
        claims, _, signature = text.partition(".")
        if not any(hmac.compare_digest(signature.encode(), _signature(claims, key).encode()) for key in keys):
            raise _refused("the ticket was not signed with the token of this node")
        try:
            ticket = msgspec.msgpack.decode(urlsafe_b64decode(claims + "=="), type=cls)
        except (ValueError, msgspec.DecodeError):  # Without a token, anybody can sign.
            raise _refused("the ticket is malformed") from None
        if ticket.topic != topic:
            raise _refused("the ticket is for another topic")
        if not now < ticket.expires:
            raise _refused("the ticket has expired")
        return ticket


def _signature(claims: str, token: str) -> str:
    return _text(hmac.digest(token.encode(), f"coterie topic ticket {claims}".encode(), "sha256"))


def _text(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")


def _refused(reason: str) -> HttpError:
    challenge = (b"www-authenticate", b'Bearer error="invalid_token"')
    return HttpError(401, reason, hint="POST /topics/NAME/tickets returns a new one", headers=[challenge])
