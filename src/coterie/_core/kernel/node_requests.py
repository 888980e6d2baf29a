"""Questions that nodes ask each other on their own behalf."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Generic, TypeVar, cast, get_args

import msgspec

from ..errors import CoterieError, DeadlineExceeded, Unavailable
from ..ports.wire import Channel, Failure, Wire
from .members import Member, members_of
from .runtime import Runtime

__all__ = ["PING", "TIMEOUT_S", "NodeRequest", "RequestHandlers"]

Q = TypeVar("Q")
A = TypeVar("A")

TIMEOUT_S: ContextVar[float] = ContextVar("coterie.questions.timeout_s", default=2.0)
"""How long `ask_all` waits by default. The console lowers it, since it asks again in a moment."""

_encode = msgspec.msgpack.Encoder().encode


@dataclass(frozen=True)
class RequestHandlers(Generic[A]):
    """What the nodes said, in the order in which they were asked."""

    answered: dict[Member, A]
    failed: dict[Member, str]
    """Why each of the others gave no answer."""

    @property
    def silent(self) -> list[str]:
        """The names of the nodes that gave no answer."""
        return [member.name for member in self.failed]


class NodeRequest(Generic[Q, A]):
    """A request with a body of the type `Q` and an answer of the type `A`.

    For example: `PING = Question[None, str]("ping")`.
    """

    __orig_class__: object
    """Python sets it to the class with its type arguments."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.target: str = f"_node.{name}"
        """Its name on the wire, and for permissions."""

    def about(self, subject: str) -> NodeRequest[Q, A]:
        """Return a question with the same types that each declaration answers by itself."""
        question = NodeRequest[Q, A](f"{self.name} {subject}")
        question.__orig_class__ = self.__orig_class__
        return question

    def answer(self, runtime: Runtime, function: Callable[[Q], A | Awaitable[A]]) -> None:
        """Let this node answer by calling `function` with the body."""
        decode = msgspec.msgpack.Decoder(get_args(self.__orig_class__)[0]).decode

        async def reply(body: bytes) -> bytes:
            answer = function(decode(body))
            return _encode(await answer if isinstance(answer, Awaitable) else answer)

        runtime.answers[self.target] = reply

    async def ask(self, channel: Channel, body: Q, *, timeout_s: float) -> A:
        """Return the answer of the node at the other end of `channel`.

        Raises `Unavailable` or `DeadlineExceeded` when it does not answer, or not to this question.
        """
        try:
            reply = await channel.request(self.target, _encode(body), timeout_s=timeout_s)
            return cast("A", msgspec.msgpack.decode(reply, type=get_args(self.__orig_class__)[1]))
        except (Failure, msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Unavailable(f"{channel.address} gave no answer to {self.name!r}: {error}") from error

    async def ask_at(self, wire: Wire, address: str, body: Q, *, timeout_s: float) -> A:
        """Like `ask`, but over a new connection, which shows whether the node can be reached now."""
        channel = wire.connect(address)
        try:
            return await self.ask(channel, body, timeout_s=timeout_s)
        finally:
            await channel.close()

    async def ask_all(
        self,
        runtime: Runtime,
        body: Q,
        *,
        members: Iterable[Member] | None = None,
        timeout_s: float | None = None,
    ) -> RequestHandlers[A]:
        """Ask all nodes at once, or only `members`. A node that hangs or fails does not fail the whole."""
        wait_s = TIMEOUT_S.get() if timeout_s is None else timeout_s

        async def one(member: Member) -> A | CoterieError:
            try:
                return await self.ask(runtime.channels[member.address], body, timeout_s=wait_s)
            except CoterieError as error:
                return error

        asked = members_of(runtime) if members is None else list(members)
        answers = RequestHandlers[A]({}, {})
        for member, answer in zip(asked, await asyncio.gather(*map(one, asked)), strict=True):
            if isinstance(answer, DeadlineExceeded):  # Its message names the internal question.
                answers.failed[member] = f"timed out after {wait_s:g} s"
            elif isinstance(answer, CoterieError):
                answers.failed[member] = str(answer)
            else:
                answers.answered[member] = answer
        return answers


PING = NodeRequest[None, str]("ping")
"""Every node answers with its id."""
