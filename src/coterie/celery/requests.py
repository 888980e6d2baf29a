"""The requests that a worker process sends to its node, because it cannot reach the engine itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import msgspec

from coterie._core.errors import error_of_code
from coterie._core.processes.link import ask_node
from coterie.errors import Outcome

from .messages import CeleryMessage

__all__ = ["Broadcast", "Limits", "NodeReply", "SendMessage", "StartRun", "ask", "read_request"]


class Limits(msgspec.Struct, tag=True):
    """Reports that the process `pid` has started a task with these time limits. 0 means no limit."""

    pid: int
    soft_s: float
    hard_s: float


class SendMessage(msgspec.Struct, tag=True):
    """Asks the node to start the run for a Celery message."""

    message: CeleryMessage


class StartRun(msgspec.Struct, tag=True):
    """Asks the node to start a Coterie task or workflow. `row` is encoded like an outbox row."""

    row: bytes


class Broadcast(msgspec.Struct, tag=True):
    """Asks the node to send a Celery control command, as JSON, to all nodes."""

    command: str


class NodeReply(msgspec.Struct):
    """The node's response to a worker process's request."""

    replies: list[str] = []
    error: tuple[str, str, Outcome] | None = None
    """The error's code, message and outcome, if the request failed."""


_Request: TypeAlias = Limits | SendMessage | StartRun | Broadcast
read_request: Callable[[bytes], _Request] = msgspec.msgpack.Decoder(_Request).decode


def ask(request: _Request) -> list[str]:
    """Send a request to the node and block until it is done. Return the replies to a `Broadcast`."""
    answered = msgspec.msgpack.decode(ask_node(msgspec.msgpack.encode(request)), type=NodeReply)
    if answered.error is not None:
        code, message, outcome = answered.error
        raise error_of_code(code)(message, outcome=outcome)
    return answered.replies
