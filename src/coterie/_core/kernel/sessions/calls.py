"""How a session crosses the wire: out in `Metadata.causal`, and back in an envelope around each answer."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any

import msgspec

from ...ports.context import Call, Metadata
from ...ports.wire import Channel, Failure
from coterie.replicated.merged.session import Dependency, Session, Sessions

__all__ = ["SessionChannel", "answer", "answer_stream", "unwrap"]

_ENVELOPE = b"\xc1"
"""MessagePack never uses this byte, so no plain answer starts with it."""
_encode = msgspec.msgpack.Encoder().encode
_decode_context = msgspec.msgpack.Decoder(tuple[list[Dependency], float, bool]).decode
_decode_envelope = msgspec.msgpack.Decoder(tuple[list[Dependency], bytes]).decode


def unwrap(body: bytes) -> tuple[list[Dependency] | None, bytes]:
    """Return the context of an answer, if it has one, and the answer itself."""
    return _decode_envelope(body[1:]) if body[:1] == _ENVELOPE else (None, body)


def _wrap(session: Session | None, body: bytes) -> bytes:
    return body if session is None else _ENVELOPE + _encode((sorted(session.dependencies), body))


class SessionChannel:
    """Makes one call on `channel` within `session`."""

    def __init__(self, channel: Channel, session: Session) -> None:
        self._channel = channel
        self._session = session
        self._sent = sorted(session.dependencies)

    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None = None
    ) -> bytes:
        """Like `Channel.request`."""
        try:
            reply = await self._channel.request(
                target, body, timeout_s=timeout_s, metadata=self._add(metadata)
            )
        except Failure as failure:
            failure.detail = self._receive(failure.detail)
            raise
        return self._receive(reply)

    async def stream(
        self, target: str, body: bytes, *, timeout_s: float | None, metadata: Metadata | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Like `Channel.stream`."""
        items: Any = self._channel.stream(target, body, timeout_s=timeout_s, metadata=self._add(metadata))
        try:
            async with aclosing(items):
                async for wrapped in items:
                    if item := self._receive(wrapped):
                        yield item
        except Failure as failure:
            failure.detail = self._receive(failure.detail)
            raise

    def _add(self, metadata: Metadata | None) -> Metadata:
        context = _encode((self._sent, self._session.wait_s, self._session.stale))
        return msgspec.structs.replace(metadata or Metadata(), causal=context)

    def _receive(self, wrapped: bytes) -> bytes:
        context, body = unwrap(wrapped)
        if context is not None:
            self._session.advance(context, self._sent)
            self._sent = context
        return body


def _join(here: Call) -> Session | None:
    """Let a call from the wire continue its caller's session. Return it if the caller has sent one."""
    session = here.session = Session(here.bindings.get(Sessions))
    if (metadata := here.metadata) is None or metadata.causal is None:
        return None
    with suppress(msgspec.DecodeError):
        dependencies, session.wait_s, session.stale = _decode_context(metadata.causal)
        session.advance(dependencies)
    here.metadata = msgspec.structs.replace(metadata, causal=None)
    return session


async def answer(here: Call, work: Awaitable[bytes], failure: Callable[[Exception], Failure]) -> bytes:
    """Run `work` in the session of the caller. Add the context to the reply, or to the error's `failure`."""
    session = _join(here)
    try:
        return _wrap(session, await work)
    except Exception as error:
        raise _failed(session, failure(error)) from error


async def answer_stream(
    here: Call, items: AsyncGenerator[bytes, None], failure: Callable[[Exception], Failure]
) -> AsyncGenerator[bytes, None]:
    """Like `answer`, for a stream. An empty last item covers what the method did after its own last one."""
    session = _join(here)
    try:
        async with aclosing(items):
            async for item in items:
                yield _wrap(session, item)
    except Exception as error:
        raise _failed(session, failure(error)) from error
    if session is not None:
        yield _wrap(session, b"")


def _failed(session: Session | None, failure: Failure) -> Failure:
    failure.detail = _wrap(session, failure.detail)
    return failure
