"""Questions that nodes ask each other on their own behalf, on the same wire as the calls of the program."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from ..errors import Unavailable
from ..ports.wire import Channel, Failure, Wire

__all__ = ["Control", "ask", "ask_at"]

T = TypeVar("T")

_PREFIX = "_node."
"""No service has a name that begins so."""
_encode = msgspec.msgpack.Encoder().encode


class Control:
    """What a node answers to other nodes, by question. Questions and answers are made of plain values."""

    def __init__(self) -> None:
        self._answers: dict[str, tuple[Any, Callable[[Any], Awaitable[Any]]]] = {}

    def answer(self, question: str, function: Callable[[], Any]) -> None:
        """Answer `question` at once, by calling `function` each time."""

        async def answer(_body: object) -> Any:
            return function()

        self.serve(question, object, answer)

    def serve(self, question: str, tp: type[T], function: Callable[[T], Awaitable[Any]]) -> None:
        """Answer `question`, whose body is a `tp`, by awaiting `function` each time."""
        self._answers[_PREFIX + question] = tp, function

    async def reply(self, target: str, body: bytes) -> bytes | None:
        """Return the answer to a request for `target`, or None if that is no question known here."""
        if target not in self._answers:
            return None
        tp, function = self._answers[target]
        return _encode(await function(msgspec.msgpack.decode(body, type=tp) if body else None))


async def ask(channel: Channel, question: str, tp: type[T], *, timeout_s: float, body: object = None) -> T:
    """Ask the node at the other end of `channel`, and return its answer as a `tp`.

    Raises `Unavailable` or `DeadlineExceeded` when it does not answer, or not to this question.
    """
    try:
        reply = await channel.request(_PREFIX + question, _encode(body), timeout_s=timeout_s)
        return msgspec.msgpack.decode(reply, type=tp)
    except (Failure, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Unavailable(f"{channel.address} gave no answer to {question!r}: {error}") from error


async def ask_at(wire: Wire, address: str, question: str, tp: type[T], *, timeout_s: float) -> T:
    """Ask the node at `address` over a connection of its own; as `ask`."""
    channel = wire.connect(address)
    try:
        return await ask(channel, question, tp, timeout_s=timeout_s)
    finally:
        await channel.close()
