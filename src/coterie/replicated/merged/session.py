"""Causal sessions: what a client has seen of the causal maps, and how that travels with its calls.

A session's context is a few dots. A replica applies changes in causal order, so one that has these dots
also has everything that the session has read or written (Terry and others, Session guarantees for weakly
consistent replicated data, 1994). Decision 46 has the reasons for the formats.
"""

from __future__ import annotations

import base64
import hmac
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Annotated, NamedTuple

import msgspec

from coterie.errors import InvalidArgument
from coterie._core.ports.context import Call, current, enter, leave

__all__ = ["MAX_TOKEN", "Dependency", "Session", "Sessions", "check_claims", "open_session"]

MAX_TOKEN = 3800
"""The most characters that a token may have. Browsers drop larger cookies."""
_decode = msgspec.msgpack.Decoder(dict[int, Annotated[int, msgspec.Meta(ge=1)]]).decode


class Dependency(NamedTuple):
    """A change that a session depends on."""

    writer: int
    number: int
    verified: bool = True
    """False if only a client claims that the change exists."""


class Session:
    """What one client has read and written in causal maps. Programs get one from `app.session()`."""

    __slots__ = ("_signer", "dependencies", "stale", "wait_s")

    def __init__(self, signer: Sessions | None = None, wait_s: float = 1.0, *, stale: bool = False) -> None:
        self.wait_s: float = wait_s
        """How many seconds an operation waits for a replica that is behind."""
        self.stale: bool = stale
        """Whether a read then returns older data, instead of raising `NotHereYet`."""
        self.dependencies: set[Dependency] = set()
        self._signer = signer

    @property
    def seen(self) -> str:
        """A token that continues this session elsewhere: `app.session(token)`. It is safe in URLs."""
        text = _to_text(self.dependencies)
        signature = self._sign(text) if text and all(each.verified for each in self.dependencies) else ""
        return f"{text}.{signature}" if signature else text

    def resume(self, token: str) -> None:
        """Add the dependencies of a client's token. Raises `InvalidArgument` if it is malformed."""
        try:
            if type(token) is not str or len(token) > MAX_TOKEN:
                raise ValueError
            text, _, signature = token.partition(".")
            signed = bool(signature) and hmac.compare_digest(signature.encode(), self._sign(text).encode())
            self.advance(_from_text(text, verified=signed))
        except ValueError:
            raise InvalidArgument(
                f"{token!r:.40} is not the token of a session",
                hint="pass it on exactly as you got it, or use an empty one to start a new session",
            ) from None

    def save(self) -> str:
        """Return the context to store with an event or a run. A forged token must never hold those up."""
        return _to_text(each for each in self.dependencies if each.verified)

    def load(self, saved: str) -> None:
        """Add what `save` has returned. Anything else is ignored."""
        with suppress(ValueError):
            self.advance(_from_text(saved, verified=True))

    def advance(self, new: Iterable[Dependency], implied: Iterable[Dependency] = ()) -> None:
        """Add `new` dependencies, and drop those that they are known to imply."""
        self.dependencies.difference_update(implied)
        latest = {(each.writer, each.verified): each for each in sorted((*self.dependencies, *new))}
        self.dependencies.clear()  # In place: nested `app.session()` blocks share the set.
        self.dependencies.update(latest.values())

    def _sign(self, text: str) -> str:
        key = self._signer and self._signer.key
        return _base64(hmac.digest(key, text.encode(), "sha256")[:12]) if key else ""


class Sessions:
    """Starts the sessions of one node, and holds the key that signs their tokens."""

    def __init__(self, app: str) -> None:
        self.app = app
        self.key: bytes = b""
        """Empty until the Store has answered. Tokens work without it, but count as unverified."""
        self.confirm: Callable[[Call], Awaitable[None]] | None = None
        """Set on a node that has a replica of the causal maps. See `check_claims`."""

    def start(self, *saved: str) -> Session:
        """Return a new session that depends on the `saved` contexts."""
        session = Session(self)
        for each in filter(None, set(saved)):
            session.load(each)
        return session


async def check_claims(here: Call) -> None:
    """Wait for the changes that only a client claims to have seen, before its call holds anything.

    Otherwise a forged token would keep an actor, a lock or a place in a limit busy during the search.
    """
    if not all(each.verified for each in here.session.dependencies):
        sessions = here.bindings.get(Sessions)
        if sessions is not None and sessions.confirm is not None:
            await sessions.confirm(here)


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _to_text(dependencies: Iterable[Dependency]) -> str:
    vector = {each.writer: each.number for each in sorted(dependencies)}
    return _base64(msgspec.msgpack.encode(vector)) if vector else ""


def _from_text(text: str, *, verified: bool) -> list[Dependency]:
    data = base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
    try:
        return [Dependency(*dot, verified) for dot in _decode(data).items()] if data else []
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error


@asynccontextmanager
async def open_session(seen: str | None, wait_s: float, *, stale: bool) -> AsyncIterator[Session]:
    """Implement `app.session`."""
    if type(wait_s) not in {int, float} or not 0 <= wait_s < math.inf:
        raise InvalidArgument(f"wait_s must be a finite number of seconds, 0 or more, not {wait_s!r}")
    here = current()
    session = Session(here.bindings.get(Sessions), wait_s, stale=bool(stale))
    if seen is not None:
        session.resume(seen)
    elif here.session is not None:
        session.dependencies = here.session.dependencies
    inner, token = enter()
    inner.session = session
    try:
        yield session
    finally:
        leave(inner, token)
