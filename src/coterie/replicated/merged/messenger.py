"""`Messenger`: the requests to the replicas of other nodes, and the counters of the block."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Any, NamedTuple, TypeVar

import msgspec

from coterie._core.cluster.members import Announcement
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

from .skew import CheckedClock

__all__ = ["COPIES", "TIMEOUT_S", "Contact", "Counters", "Messenger", "digest_of"]

T = TypeVar("T")

COPIES: Announcement[tuple[str, ...]] = Announcement("copies", tuple[str, ...], ())
"""The logs of which a node keeps a replica."""
TIMEOUT_S = 3.0
_PASSED_ON = {each.code: each for each in (CorruptData, NotHereYet, Overloaded, ProtocolError, TooLarge)}
_encode = msgspec.msgpack.Encoder().encode


def digest_of(value: object) -> int:
    """Return 48 bits that are the same for equal values, in every process."""
    return int.from_bytes(blake2b(_encode(value), digest_size=6).digest())


class Contact(NamedTuple):
    """A node, and where it was last known to listen."""

    name: str
    address: str


class Counters(msgspec.Struct):
    """What this process has done since it started."""

    updates: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    tokens_refused: int = 0
    stale_reads: int = 0
    lost_dependencies: int = 0


class Messenger:
    """Uses connections of its own, so that a large transfer does not delay the program's calls.

    Each request says which app and node it is for: a remembered address may belong to another process by now.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.counters: Counters = Counters()
        self.clock: CheckedClock = CheckedClock(runtime.ports.clock)
        self.channels: Channels = Channels(runtime.ports.wire)
        self._runtime = runtime
        self._answers: dict[str, tuple[Any, Callable[[Any], Awaitable[object]]]] = {}

    def serve(self, question: str, tp: type[T], answer: Callable[[T], Awaitable[object]]) -> None:
        """Answer `question`, whose body is a `tp`."""
        self._answers[question] = tp, answer
        me = self._recipient(self._runtime.name)

        async def checked(request: tuple[int, msgspec.Raw]) -> msgspec.Raw:
            if request[0] != me:
                raise Unavailable("another node has this address now", outcome=Outcome.NOT_APPLIED)
            reply = _encode(await answer(self._decode(request[1], tp)))
            self.counters.bytes_sent += len(reply)
            return msgspec.Raw(reply)

        NodeRequest[tuple[int, msgspec.Raw], msgspec.Raw](f"replica.{question}").answer(
            self._runtime, checked
        )

    def answer(self, question: str, body: msgspec.Raw) -> Awaitable[object]:
        """Answer a question that has arrived inside another one."""
        tp, answer = self._answers[question]
        return answer(msgspec.msgpack.decode(body, type=tp))

    async def ask(
        self, node: Contact, question: str, body: object, tp: type[T], timeout_s: float = TIMEOUT_S
    ) -> T:
        """Ask a node. Raises a `CoterieError` with the true outcome."""
        request, channel = _encode((self._recipient(node.name), body)), self.channels[node.address]
        try:
            reply = await channel.request(f"_node.replica.{question}", request, timeout_s=timeout_s)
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
                f"{node.name} did not answer in {timeout_s:g} s", outcome=error.outcome
            ) from error
        self.counters.bytes_sent += len(request)
        return self._decode(reply, tp)

    def _recipient(self, name: str) -> int:
        return digest_of((self._runtime.app.name, name))

    def _decode(self, message: bytes | msgspec.Raw, tp: type[T]) -> T:
        self.counters.bytes_received += len(message)
        try:
            return msgspec.msgpack.decode(message, type=tp)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ProtocolError(f"a message between replicas is malformed: {error}") from error
