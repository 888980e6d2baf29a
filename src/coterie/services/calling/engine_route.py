"""Carries calls through the engine, between processes that cannot connect to each other.

The receiver passes a message to the same handlers as the wire does, so permissions, traces and errors are the
same on both routes. The inbox applies the payload codec, and cancels the handler if the sender gives up.
"""

import asyncio
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, NoReturn, cast

import msgspec

from coterie._core.cluster.members import Member
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.cluster.membership.membership import Membership
from coterie._core.cluster.node_requests import PEER_SETTINGS_HINT, NodeRequest, is_reachable_peer
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.concurrency.stepping import within
from coterie._core.kernel.remote_methods import method_in
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import Metadata
from coterie._core.ports.wire import Channel, Failure, Handlers
from coterie.errors import DeadlineExceeded, Outcome, TooLarge, Unavailable, Unsupported


class _Message(msgspec.Struct, frozen=True):
    target: str
    body: bytes
    metadata: Metadata
    timeout_s: float


class _Reply(msgspec.Struct, frozen=True, omit_defaults=True):
    body: bytes = b""
    error: tuple[str, str, str, Outcome, bytes] | None = None
    """The code, message, hint, outcome and detail of a `Failure`."""
    is_refused: bool = False


@dataclass
class _Request:
    """A message in the form of the wire's `Request`."""

    target: str
    body: bytes
    deadline: float | None
    metadata: Metadata | None
    peer: str = "the engine"
    identity: str = ""


_MESSAGE = NodeRequest[_Message, _Reply]("call", has_payloads=True)
_SCHEME = "engine"
_ENVELOPE_BYTES = 4096
"""Room for what the inbox and a payload codec add to a message or a reply."""


class EngineRoute:
    """Sends messages through the engine and, on a node, receives them."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._membership = runtime.block(MembershipBlock).membership
        self._time = asyncio.get_running_loop().time
        runtime.channels.schemes[_SCHEME] = self._connect

    def serve(self, handlers: Handlers) -> None:
        """Pass the messages that this node receives to `handlers`."""
        _MESSAGE.answer(self._runtime, partial(self._receive, handlers))

    def address_of(self, member: Member) -> str:
        """Return the address of a member if it is reachable, or else one that leads through the engine."""
        if is_reachable_peer(self._runtime, member):
            return member.address
        return f"{_SCHEME}:{member.id}"

    def _connect(self, address: str) -> Channel:
        return cast("Channel", _EngineChannel(self, self._membership, address))

    async def request(
        self, owner: Member, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None
    ) -> bytes:
        """Send a message to `owner` and return the reply. Raises the same errors as `Channel.request`."""
        self._check_size(f"the message for {method_in(target)}", body, Outcome.NOT_APPLIED)
        message = _Message(target, body, metadata or Metadata(), timeout_s)
        asking = asyncio.create_task(_MESSAGE.ask_member(self._runtime, owner, message, timeout_s=timeout_s))
        leaving = asyncio.create_task(self._wait_until_gone(owner))
        try:
            await asyncio.wait([asking, leaving], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if asking.done():
                return _body_of(asking.result())
            if leaving.done():
                raise Unavailable(f"{owner.name} has left the cluster")
            raise _late(target)
        finally:
            await cancel_and_wait([asking, leaving])

    async def _wait_until_gone(self, owner: Member) -> None:
        while owner.id in self._membership.view.members:
            await self._membership.wait_changed()

    async def _receive(self, handlers: Handlers, message: _Message) -> _Reply:
        request = _Request(message.target, message.body, self._time() + message.timeout_s, message.metadata)
        try:
            body = await within(handlers.request(request), request.deadline, partial(_late, message.target))
            self._check_size(f"the reply of {method_in(message.target)}", body, Outcome.UNKNOWN)
        except Exception as error:  # noqa: BLE001 - the sender raises it
            return _failed(handlers.failure(error))
        return _Reply(body)

    def _check_size(self, what: str, body: bytes, outcome: Outcome) -> None:
        max_bytes = self._runtime.ports.store.guarantees.max_value_bytes - _ENVELOPE_BYTES
        if len(body) > max_bytes:
            raise TooLarge(
                f"{what} passes through the engine, and must be at most {max_bytes} bytes, got {len(body)}",
                hint="send a reference to the data, or connect the nodes as peers",
                outcome=outcome,
            )


class _EngineChannel:
    """The part of a `Channel` that clients of services use."""

    pending = 0

    def __init__(self, route: EngineRoute, membership: Membership, address: str) -> None:
        self._route = route
        self._membership = membership
        self._node = address.partition(":")[2]

    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None
    ) -> bytes:
        member = self._membership.view.members.get(self._node)
        if member is None:
            raise Unavailable(f"the node {self._node} has left the cluster", outcome=Outcome.NOT_APPLIED)
        return await self._route.request(member, target, bytes(body), timeout_s=timeout_s, metadata=metadata)

    def stream(self, target: str, body: bytes, **_options: object) -> _NoStream:
        return _NoStream(target)

    async def close(self) -> None:
        pass


class _NoStream(NamedTuple):
    """A stream that is refused at its first item, so that the client tries the other nodes."""

    target: str

    def __aiter__(self) -> _NoStream:
        return self

    async def __anext__(self) -> NoReturn:
        raise Failure(
            Unsupported.code,
            f"the stream {method_in(self.target)} needs a direct connection to a node",
            hint=f"read it on a node or over HTTP; or connect the nodes: {PEER_SETTINGS_HINT}",
            outcome=Outcome.NOT_APPLIED,
            refused=True,
        )

    async def aclose(self) -> None:
        pass


def _late(target: str) -> DeadlineExceeded:
    return DeadlineExceeded(f"{method_in(target)} did not respond before its deadline")


def _failed(failure: Failure) -> _Reply:
    error = failure.code, failure.message, failure.hint, failure.outcome, failure.detail
    return _Reply(error=error, is_refused=failure.refused)


def _body_of(reply: _Reply) -> bytes:
    if reply.error is None:
        return reply.body
    code, message, hint, outcome, detail = reply.error
    raise Failure(code, message, hint=hint, outcome=outcome, detail=detail, refused=reply.is_refused)
