"""A worker process's end of the socket to its node."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from typing import ClassVar

import msgspec

from ..errors import NotRunning
from .jobs import NUMBER, JobReply, JobRequest, framed

__all__ = ["ProcessLink", "ask_node", "is_worker_process"]

_read_request = msgspec.msgpack.Decoder(JobRequest).decode


class ProcessLink:
    """Receives calls from the node and sends their replies.

    A running call can also send the node requests.
    """

    current: ClassVar[ProcessLink | None] = None
    """The link of this process, if this process is a worker."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._reader = self._socket.makefile("rb")
        self._is_in_call = False
        self._has_asked = False
        # A dedicated thread sends requests one at a time, and no signal handler can interrupt it.
        self._request_thread = ThreadPoolExecutor(1, "coterie-link")

    def next_request(self) -> JobRequest | None:
        """Wait for the next call. Return None once the node has disconnected."""
        if not (message := self._receive()):
            return None
        self._is_in_call = True
        return _read_request(message)

    def reply(self, reply: JobReply) -> None:
        """Send the reply that finishes the call, after waiting for any request that is in flight."""
        self._is_in_call = False
        if self._has_asked:
            self._has_asked = False
            self._request_thread.submit(bool).result()
        self._socket.sendall(framed(reply))

    def ask(self, question: bytes) -> bytes:
        """Send a request to the node, and return its response. Thread-safe."""
        self._has_asked = True
        return self._request_thread.submit(self._exchange, question).result()

    def _exchange(self, question: bytes) -> bytes:
        if not self._is_in_call:
            raise NotRunning("the task that has started this thread has ended")
        self._socket.sendall(framed(JobReply(question, is_request=True)))
        return msgspec.msgpack.decode(self._receive(), type=bytes)

    def _receive(self) -> bytes:
        header = self._reader.read(NUMBER.size)
        return header and self._reader.read(NUMBER.unpack(header)[0])


def is_worker_process() -> bool:
    """Return whether this process is a worker of a node."""
    return ProcessLink.current is not None


def ask_node(question: bytes) -> bytes:
    """Send a request from a worker process to its node, and block until the response arrives.

    On the node, the request is handled by the `answer` callback of `Workers.run`.
    """
    if ProcessLink.current is None:
        raise NotRunning("only a worker process has a node to ask")
    return ProcessLink.current.ask(question)
