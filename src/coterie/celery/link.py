"""The messages between a Celery worker and its node, and the two sockets that carry them.

The *stream* connects the worker's main process with the node. When it closes, each side knows that the other
has gone. *Reports* are datagrams to the node, so that all processes and threads of the pool can share one
socket without a lock.
"""

import os
import select
import socket
import threading
from contextlib import suppress
from typing import NamedTuple

import msgspec
from celery import states

from coterie._core.concurrency.stacks import Stack
from coterie._core.processes.jobs import NUMBER, framed

from .messages import CeleryMessage

MAX_REPORT_BYTES = 200_000


class Ticket(NamedTuple):
    """Identifies one delivery of a message. It travels to the pool in the message's properties."""

    tag: int
    key: str
    """A unique ID of the message, which its retries keep. Unlike a task ID, a sender cannot reuse it."""
    path: str
    """The path that identifies the Coterie run for this message."""
    receipts: str
    """The key prefix of the stored records which say that the task has begun or finished."""


class TaskOutcome(msgspec.Struct, frozen=True):
    """The Celery state in which one attempt of a task has ended, with its error, if any."""

    state: str = states.FAILURE
    error_type: str = ""
    error: str = ""
    traceback: str = ""
    requeue: bool = False
    retry: CeleryMessage | None = None
    """The message that `task.retry()` has sent, which the run executes as its next attempt."""


class _Message(msgspec.Struct, frozen=True, tag=True, array_like=True):
    pass


class Started(_Message, frozen=True):
    """Tells the worker that its node has joined the cluster, or has failed to start with `error`."""

    drain_s: float | None = None
    error: str = ""


class Deliver(_Message, frozen=True):
    """Passes a task from the node to the worker. `content` is the kombu message as JSON."""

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
    """Passes a Celery remote control command to the worker. `content` is the kombu message as JSON."""

    content: str


class Reply(_Message, frozen=True):
    """The worker's reply to the remote control command `id`. `content` is the kombu message as JSON."""

    id: str
    content: str


class Demand(_Message, frozen=True):
    """How many tasks the worker can hold, and from which queues."""

    slots: int
    queues: list[str]
    pool_size: int


class Heartbeat(_Message, frozen=True):
    """The worker's main process is responsive."""


class Stop(_Message, frozen=True):
    """The sender has begun to shut down."""


class Began(_Message, frozen=True):
    """Tells the node that the worker's pool is about to call a task."""

    ticket: Ticket


class Finished(_Message, frozen=True):
    """Tells the node a task's outcome. The worker's pool and main process both send it; the first counts."""

    ticket: Ticket
    outcome: TaskOutcome


class Whereabouts(_Message, frozen=True):
    """Tells the node where the code of a long task is."""

    ticket: Ticket
    stack: Stack


class Event(_Message, frozen=True):
    """A Celery event for monitors such as Flower. `content` is the kombu message as JSON."""

    content: str


ToWorker = Started | Deliver | Revoke | Withdraw | Command | Stop
ToNode = Reply | Demand | Heartbeat | Stop
Report = Began | Finished | Whereabouts | Event

_decode = msgspec.msgpack.Decoder(ToWorker).decode


class Descriptors(NamedTuple):
    """One process's file descriptors for the two sockets between a Celery worker and its node."""

    stream: int
    reports: int

    def close(self) -> None:
        """Close both file descriptors."""
        os.close(self.stream)
        os.close(self.reports)


def open_link() -> tuple[Descriptors, Descriptors]:
    """Create the sockets between a worker and its node. Both sides' ends block, even under gevent."""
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
    """The socket on which a Celery worker's main process exchanges messages with its node."""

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
