"""Tickets let a browser read one topic for a while, without knowing the gateway's token.

`EventSource` and `WebSocket` cannot send an Authorization header, and the token allows every call. A ticket
is a random text that the Store knows only by a hash, so a copy of the Store yields none. The hash is keyed
with the token, so a new token revokes all tickets. The tickets of a tenant share a prefix, and count as
its stored bytes.
"""

from __future__ import annotations

import hmac
import re

import msgspec

from ..kernel.table import Table
from ..kernel.tenancy import tenant_tag
from .access import Access
from .backend import Backend
from .problems import HttpError

__all__ = ["Ticket", "Tickets"]

_FORMAT = re.compile("ct_[0-9a-f]{64}")
_SKEW_S = 60.0
"""How much longer than its time the Store keeps a ticket, for nodes whose clocks are behind."""


class Ticket(msgspec.Struct, frozen=True):
    """The permission to read `topic` until `expires`, in seconds since 1970: all of it, or only one `key`."""

    topic: str
    key: str | None
    expires: float
    tenant: str
    credential: str
    """That of the request for the ticket. Revoking it revokes the ticket."""


class Tickets:
    """The tickets of an app."""

    def __init__(self, backend: Backend, access: Access) -> None:
        self._store, self._entropy = backend.store, backend.entropy
        self._table = Table(backend.store, f"{backend.app_name}/credential/ct/", Ticket, "a ticket")
        self._tokens, self._budgets = access.tokens, access.budgets

    async def issue(self, ticket: Ticket, ttl_s: float) -> str:
        """Store a ticket that expires in `ttl_s`, and return its text. Nobody can look that up later."""
        text = f"ct_{tenant_tag(ticket.tenant)}{self._entropy.secret(24).hex()}"
        key = _key(text, self._tokens[0])
        if ticket.tenant and self._budgets is not None:
            (put,) = self._table.put(key, ticket).puts
            self._budgets.charge(ticket.tenant, len(put.key) + len(put.value))
        lease = await self._store.grant(ttl_s + _SKEW_S)
        await self._store.commit(self._table.put(key, ticket, lease=lease))
        return text

    async def verify(self, text: str, topic: str, now: float) -> Ticket:
        """Return the ticket with this text; raise a 401 unless there is one, for `topic`, and valid `now`."""
        for token in self._tokens if _FORMAT.fullmatch(text) else ():
            if (row := await self._table.get(_key(text, token))) is not None:
                break
        else:
            raise _refused("the ticket is unknown, or has expired")
        if row.value.topic != topic:
            raise _refused("the ticket is for another topic")
        if not now < row.value.expires:
            raise _refused("the ticket has expired")
        return row.value


def _key(text: str, token: str) -> str:
    return f"{text[3:19]}/{_digest(text, token)}"


def _digest(text: str, token: str) -> str:
    return hmac.digest(token.encode(), text.encode(), "sha256").hex()


def _refused(reason: str) -> HttpError:
    challenge = (b"www-authenticate", b'Bearer error="invalid_token"')
    return HttpError(401, reason, hint="POST /topics/NAME/tickets returns a new one", headers=[challenge])
