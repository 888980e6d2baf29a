"""The messages between a Celery worker and its node, and the two sockets that carry them.

The *stream* connects the worker's main process with the node. When it closes, each side knows that the other
has gone. *Reports* are datagrams to the node, so that all processes and threads of the pool can share one
socket without a lock.
"""

from __future__ import annotations

import os
import select
import socket
import threading
from contextlib import suppress
from typing import NamedTuple, TypeAlias

import msgspec
from celery import states

from coterie._core.processes.jobs import NUMBER, framed

from .messages import CeleryMessage

__all__ = [
    "MAX_REPORT_BYTES",
    "Began",
    "Command",
    "Deliver",
    "Demand",
    "Descriptors",
    "Event",
    "Finished",
    "Reply",
    "Report",
    "Revoke",
    "Started",
    "Stop",
    "Stream",
    "TaskOutcome",
    "Ticket",
    "ToNode",
    "ToWorker",
    "Withdraw",
    "open_link",
]

MAX_REPORT_BYTES = 200_000


class Ticket(NamedTuple):
    """Identifies one delivery of a message. It travels to the pool in the message's properties."""

    tag: int
    key: str
    """The `CeleryMessage.key`."""
    path: str
    """The path of the run."""
    receipts: str
    """The prefix of the keys of the run's receipts."""


class TaskOutcome(msgspec.Struct, frozen=True):
    """How Celery has finished with a message."""

    state: str = states.FAILURE
    error_type: str = ""
    error: str = ""
    traceback: str = ""
    requeue: bool = False
    retry: CeleryMessage | None = None
    """The message with which the same run makes its next attempt."""


class _Message(msgspec.Struct, frozen=True, tag=True, array_like=True):
    pass


class Started(_Message, frozen=True):
    """The node's first message. It has joined the cluster, unless there is an `error`."""

    drain_s: float = 0
    error: str = ""


class Deliver(_Message, frozen=True):
    """A task for the worker. `content` is the kombu message as JSON, here and below."""

    ticket: Ticket
    queue: str
    content: str
    is_redelivered: bool = False
    is_revoked: bool = False


class Revoke(_Message, frozen=True):
    """The run was cancelled, so the worker terminates its task."""

    tag: int


class Withdraw(_Message, frozen=True):
    """The run has moved to another node, so the worker must not begin its task."""

    tag: int


class Command(_Message, frozen=True):
    """A remote control command."""

    content: str


class Reply(_Message, frozen=True):
    """The worker's reply to the command with this id."""

    id: str
    content: str


class Demand(_Message, frozen=True):
    """How many tasks the worker can hold, and from which queues."""

    slots: int
    queues: list[str]


class Stop(_Message, frozen=True):
    """The sender has begun to shut down."""


class Began(_Message, frozen=True):
    """The pool is about to call the task."""

    ticket: Ticket


class Finished(_Message, frozen=True):
    """Both the pool and the main process report this. The first report counts."""

    ticket: Ticket
    outcome: TaskOutcome


class Event(_Message, frozen=True):
    """A message for monitors such as Flower."""

    content: str


ToWorker: TypeAlias = Started | Deliver | Revoke | Withdraw | Command | Stop
ToNode: TypeAlias = Reply | Demand | Stop
Report: TypeAlias = Began | Finished | Event

_decode = msgspec.msgpack.Decoder(ToWorker).decode


class Descriptors(NamedTuple):
    """One side's ends of the two sockets."""

    stream: int
    reports: int

    def close(self) -> None:
        """Close both."""
        os.close(self.stream)
        os.close(self.reports)


def open_link() -> tuple[Descriptors, Descriptors]:
    """Return the two sides of a new link. Their descriptors block, even under gevent."""
    stream = socket.socketpair()
    reports = socket.socketpair(type=socket.SOCK_DGRAM)
    for end in (*stream, *reports):
        os.set_blocking(end.fileno(), True)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MAX_REPORT_BYTES)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * MAX_REPORT_BYTES)
    first = Descriptors(stream[0].detach(), reports[0].detach())
    second = Descriptors(stream[1].detach(), reports[1].detach())
    return first, second


class Stream:
    """The worker's end of the stream."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._sending = threading.RLock()  # Celery's signal handlers may send too.

    def send(self, message: ToNode) -> None:
        """Send a message. If the node has died, `receive` reports that."""
        data = framed(message)
        with self._sending, suppress(ConnectionError):
            while data:
                data = data[os.write(self.descriptor, data) :]

    def receive(self, timeout_s: float | None) -> ToWorker | None:
        """Return the next message, or None after the timeout. Raises `EOFError` if the node has exited."""
        readable, _, _ = select.select([self.descriptor], [], [], timeout_s)
        if not readable:
            return None
        (size,) = NUMBER.unpack(self._read(NUMBER.size))
        message: ToWorker = _decode(self._read(size))
        return message

    def _read(self, size: int) -> bytearray:
        data = bytearray()
        while len(data) < size:
            try:
                part = os.read(self.descriptor, size - len(data))
            except ConnectionError:
                part = b""
            if not part:
                raise EOFError
            data += part
        return data

    def finish(self) -> None:
        """Tell the node that the worker has stopped. Receiving remains possible."""
        with socket.socket(fileno=os.dup(self.descriptor)) as copy, suppress(OSError):
            copy.shutdown(socket.SHUT_WR)
        os.set_blocking(self.descriptor, True)  # gevent's socket has changed that.
