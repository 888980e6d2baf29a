"""Requests to the replicas of other nodes, and the counters for the replication metrics."""

from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from coterie._core.cluster.members import Announcement, Member
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.kernel.channels import Channels
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.wire import Failure
from coterie.errors import (
    CorruptData,
    DeadlineExceeded,
    NotHereYet,
    Outcome,
    Overloaded,
    ProtocolError,
    TooLarge,
    Unavailable,
)

from ..skew import CheckedClock

COPIES: Announcement[tuple[str, ...]] = Announcement("copies", tuple[str, ...], ())
"""The logs of which a node keeps a replica."""
TIMEOUT_S = 3.0
_PASSED_ON = {each.code: each for each in (CorruptData, NotHereYet, Overloaded, ProtocolError, TooLarge)}
_encode = msgspec.msgpack.Encoder().encode


def digest_of(value: object) -> int:
    """Return a 48-bit hash of a value, which is the same in every process."""
    return int.from_bytes(blake2b(_encode(value), digest_size=6).digest())


class Contact(NamedTuple):
    """A node, and where it was last known to listen."""

    name: str
    address: str


class Counters(msgspec.Struct):
    """Counts of this process's updates, replication traffic and causal-token events since it started."""

    updates: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    tokens_refused: int = 0
    stale_reads: int = 0
    lost_dependencies: int = 0


class Messenger:
    """Sends and serves requests between replicas.

    It has its own connections, so that a large transfer does not delay the program's calls. Each request
    names its app and node, because a saved address may belong to another process by now.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.counters: Counters = Counters()
        self.clock: CheckedClock = CheckedClock(runtime.ports.clock)
        self.channels: Channels = Channels(runtime.ports.wire)
        self._runtime = runtime
        self._handlers: dict[str, tuple[Any, Callable[[Any], Awaitable[object]]]] = {}

    def serve[T](self, method: str, tp: type[T], answer: Callable[[T], Awaitable[object]]) -> None:
        """Register `answer` as the handler of the request named `method`, whose body has the type `tp`."""
        self._handlers[method] = tp, answer
        me = self._recipient(self._runtime.name)

        async def checked(request: tuple[int, msgspec.Raw]) -> msgspec.Raw:
            if request[0] != me:
                raise Unavailable(
                    "the message was meant for a node that no longer has this address",
                    outcome=Outcome.NOT_APPLIED,
                )
            reply = _encode(await answer(self._decode(request[1], tp)))
            self.counters.bytes_sent += len(reply)
            return msgspec.Raw(reply)

        NodeRequest[tuple[int, msgspec.Raw], msgspec.Raw](f"replica.{method}").answer(self._runtime, checked)

    def answer(self, method: str, body: msgspec.Raw) -> Awaitable[object]:
        """Call the handler of a request that arrived wrapped in another request."""
        tp, answer = self._handlers[method]
        return answer(msgspec.msgpack.decode(body, type=tp))

    async def ask[T](
        self, node: Contact, method: str, body: object, tp: type[T], timeout_s: float = TIMEOUT_S
    ) -> T:
        """Send a request to a node, and return its reply. An error's `outcome` says if it may have run."""
        request = _encode((self._recipient(node.name), body))
        channel = self.channels[node.address]
        try:
            reply = await channel.request(f"_node.replica.{method}", request, timeout_s=timeout_s)
        except Failure as failure:
            error = _PASSED_ON.get(failure.code, Unavailable)
            named = failure.message.startswith(f"{node.name} ")
            message = failure.message if named else f"{node.name}: {failure.message}"
            raise error(message, hint=failure.hint or None, outcome=failure.outcome) from None
        except DeadlineExceeded as error:
            if self.channels.get(node.address) is channel and not channel.pending:
                # After a long partition, TCP would retry only minutes later.
                self.channels.drop(node.address)
            raise Unavailable(
                f"{node.name} did not respond within {timeout_s:g} s", outcome=error.outcome
            ) from error
        self.counters.bytes_sent += len(request)
        return self._decode(reply, tp)

    async def ask_member[T](
        self, member: Member, method: str, body: object, tp: type[T], timeout_s: float
    ) -> T:
        """Like `ask`, but through the engine if this process cannot connect to `member`."""
        request = NodeRequest[tuple[int, object], msgspec.Raw](f"replica.{method}")
        addressed = self._recipient(member.name), body
        reply = await request.ask_member(self._runtime, member, addressed, timeout_s=timeout_s)
        return self._decode(reply, tp)

    def _recipient(self, name: str) -> int:
        return digest_of((self._runtime.app.name, name))

    def _decode[T](self, message: bytes | msgspec.Raw, tp: type[T]) -> T:
        self.counters.bytes_received += len(message)
        try:
            return msgspec.msgpack.decode(message, type=tp)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ProtocolError(f"a message between replicas is malformed: {error}") from error
