"""Internal requests to nodes, such as pings and the queries of `coterie status`.

A request travels through the engine (see `inbox.py`), unless both sides are peers that can reach each other.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import cast, get_args

import msgspec

from ..errors import CoterieError, DeadlineExceeded, Outcome, Unavailable
from ..kernel.inbox import DELIVERY_S
from ..kernel.runtime import Runtime
from ..kernel.settings.addresses import is_loopback
from ..ports.wire import Channel, Failure, Wire
from .members import Member, MemberState, members_of

TIMEOUT_S: ContextVar[float] = ContextVar("coterie.node_requests.timeout_s", default=2.0)
"""The default timeout of `ask_all`. The console lowers it, because it repeats its requests frequently."""

PEER_SETTINGS_HINT = (
    "the nodes listen only on the loopback address of another host or container. Give them "
    "COTERIE_LISTEN=0.0.0.0:7400, and give all processes the same COTERIE_CLUSTER_KEY"
)

_encode = msgspec.msgpack.Encoder().encode


@dataclass(frozen=True)
class NodeResponses[A]:
    """The results of sending a request to several nodes, in the order in which the nodes were listed."""

    answered: dict[Member, A]
    failed: dict[Member, str]
    """The reason for the failure, for each node that did not respond."""

    @property
    def silent(self) -> list[str]:
        """The names of the nodes that did not respond."""
        return [member.name for member in self.failed]


class NodeRequest[Q, A]:
    """A kind of request between nodes, with a body of type `Q` and a response of type `A`.

    For example: `PING = NodeRequest[None, str]("ping")`.

    If the body or the response `has_payloads`, the engine holds them as the app's payload codec encodes them.
    """

    __orig_class__: object
    """Set by Python to the generic class with its type arguments."""

    def __init__(self, name: str, *, has_payloads: bool = False) -> None:
        self.name = name
        self._has_payloads = has_payloads
        self.target: str = f"_node.{name}"
        """The name of the request on the wire and in permission checks."""

    def answer(self, runtime: Runtime, function: Callable[[Q], A | Awaitable[A]]) -> None:
        """Register `function` as this node's handler for the request. It is called with the body."""
        decode = msgspec.msgpack.Decoder(get_args(self.__orig_class__)[0]).decode

        async def reply(body: bytes) -> bytes:
            answer = function(decode(body))
            return _encode(await answer if isinstance(answer, Awaitable) else answer)

        runtime.answers[self.target] = reply

    async def ask(self, channel: Channel, body: Q, *, timeout_s: float) -> A:
        """Send the request to the node at the other end of `channel`, and return its response.

        Raises `Unavailable` or `DeadlineExceeded` if the node does not respond, or cannot handle this
        request.
        """
        responding = channel.request(self.target, _encode(body), timeout_s=timeout_s)
        return await self._decode_response(responding, channel.address)

    async def ask_member(self, runtime: Runtime, member: Member, body: Q, *, timeout_s: float) -> A:
        """Like `ask`, but for any member.

        Unless the member is a peer, the request goes through the engine, and gets extra time for delivery.
        So does a request to a draining peer, which closes its port but may finish its tasks for hours.
        """
        if member.state is MemberState.DRAINING or not is_reachable_peer(runtime, member):
            return await self._ask_through_engine(runtime, member, body, timeout_s)
        try:
            return await self.ask(runtime.channels[member.address], body, timeout_s=timeout_s)
        except (Unavailable, DeadlineExceeded) as error:
            # Nodes report a broken network between them. A command may just be running outside that network.
            if not runtime.node and error.outcome is Outcome.NOT_APPLIED:
                with suppress(CoterieError):
                    return await self._ask_through_engine(runtime, member, body, timeout_s)
            raise

    async def _ask_through_engine(self, runtime: Runtime, member: Member, body: Q, timeout_s: float) -> A:
        wait_s = timeout_s + DELIVERY_S
        responding = runtime.inbox.request(
            member.id, self.target, _encode(body), timeout_s=wait_s, has_payloads=self._has_payloads
        )
        return await self._decode_response(responding, member.name)

    async def _decode_response(self, responding: Awaitable[bytes], sender: str) -> A:
        try:
            response = await responding
            return cast("A", msgspec.msgpack.decode(response, type=get_args(self.__orig_class__)[1]))
        except (Failure, msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Unavailable(f"{sender} did not respond to {self.name!r}: {error}") from error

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
    ) -> NodeResponses[A]:
        """Send the request concurrently to all nodes, or only to `members`.

        A node that hangs or fails is reported in the result, and does not make the whole call fail.
        """
        wait_s = TIMEOUT_S.get() if timeout_s is None else timeout_s

        async def one(member: Member) -> A | CoterieError:
            try:
                return await self.ask_member(runtime, member, body, timeout_s=wait_s)
            except CoterieError as error:
                return error

        asked = members_of(runtime) if members is None else list(members)
        answers = NodeResponses[A]({}, {})
        for member, answer in zip(asked, await asyncio.gather(*map(one, asked)), strict=True):
            # The error's own message would name the internal request.
            if isinstance(answer, DeadlineExceeded):
                answers.failed[member] = f"timed out after {wait_s:g} s"
            elif isinstance(answer, CoterieError):
                answers.failed[member] = str(answer)
            else:
                answers.answered[member] = answer
        return answers


def is_reachable_peer(runtime: Runtime, member: Member) -> bool:
    """Return whether this process can expect to connect to `member` directly."""
    if not runtime.has_peers or not member.address or member.unreachable:
        return False
    return not is_on_foreign_loopback(runtime, member)


def is_on_foreign_loopback(runtime: Runtime, member: Member) -> bool:
    """Return whether `member` listens on the loopback address of another host or container, as by default.

    From this process, that address leads nowhere, or to the wrong node.
    """
    return member.machine != runtime.machine and is_loopback(member.address)


PING = NodeRequest[None, str]("ping")
"""A request to which every node responds with its id."""
