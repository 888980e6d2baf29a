"""What a worker process asks of its node, because it cannot reach the engine itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import msgspec

from coterie.errors import Outcome
from coterie.lowlevel import ask_node, error_of_code

from .messages import CeleryMessage

__all__ = ["Broadcast", "Limits", "NodeReply", "SendMessage", "StartRun", "ask", "read_request"]


class Limits(msgspec.Struct, tag=True):
    """The process `pid` has begun a task with these time limits, where 0 means none."""

    pid: int
    soft_s: float
    hard_s: float


class SendMessage(msgspec.Struct, tag=True):
    """Start the run of a message."""

    message: CeleryMessage


class StartRun(msgspec.Struct, tag=True):
    """Start a task or a workflow of Coterie. `row` is encoded as for the outbox."""

    row: bytes


class Broadcast(msgspec.Struct, tag=True):
    """Send all nodes a command of Celery, in JSON."""

    command: str


class NodeReply(msgspec.Struct):
    """How the node has done what was asked."""

    replies: list[str] = []
    error: tuple[str, str, Outcome] | None = None
    """Its code, its message and its outcome."""


_Request: TypeAlias = Limits | SendMessage | StartRun | Broadcast
read_request: Callable[[bytes], _Request] = msgspec.msgpack.Decoder(_Request).decode


def ask(request: _Request) -> list[str]:
    """Block until the node has done what is asked. Return the replies to a `Broadcast`."""
    answered = msgspec.msgpack.decode(ask_node(msgspec.msgpack.encode(request)), type=NodeReply)
    if answered.error is not None:
        code, message, outcome = answered.error
        raise error_of_code(code)(message, outcome=outcome)
    return answered.replies
