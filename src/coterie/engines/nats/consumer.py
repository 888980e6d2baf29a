"""Reads new messages of a stream in order, each once, until one was lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from nats.aio.msg import Msg
from nats.errors import Error as NatsError

from ...ports.background import wait_at_most
from .jetstream import JetStream

__all__ = ["Consumer"]

_HEARTBEAT_S = 0.5
_SILENCE_S = 1.5
"""Without a message or a heartbeat for so long the consumer is gone, or its server is."""
_CREATION_S = 1.0


class Consumer:
    """A consumer on the server, for the subjects that match a filter.

    `receive` takes each message: its sequence, subject and data, and how many are waiting behind it. `idle`
    is called when nothing has come for a moment because there is nothing.
    """

    def __init__(
        self,
        jetstream: JetStream,
        stream: str,
        filter_: str,
        receive: Callable[[int, str, bytes, int], None],
        idle: Callable[[], None],
    ) -> None:
        self._jetstream = jetstream
        self._stream = stream
        self._filter = filter_
        self._receive = receive
        self._idle = idle
        self._delivered = 0
        self._error: Exception | None = None
        self._loop = asyncio.get_running_loop()
        self._last_s = self._loop.time()
        """When the last message or heartbeat came."""
        self._lost = asyncio.Event()

    async def run(self, after: int, ready: Callable[[], None], wanted: Callable[[], object]) -> None:
        """Receive what follows the sequence `after`, until a message was lost or `wanted` returns nothing.

        Calls `ready` when the server has the consumer. Raises what `receive` has raised.
        """
        inbox = self._jetstream.client.new_inbox()
        subscription = await self._jetstream.client.subscribe(inbox, cb=self._take)
        try:
            name = inbox.rpartition(".")[2]
            config = {
                "name": name,
                "deliver_subject": inbox,
                "deliver_policy": "by_start_sequence",
                "opt_start_seq": after + 1,
                "filter_subject": self._filter,
                "ack_policy": "none",
                "max_deliver": 1,
                "mem_storage": True,
                "num_replicas": 1,
                "flow_control": True,
                "idle_heartbeat": int(_HEARTBEAT_S * 1e9),
                "inactive_threshold": 10 * 10**9,
            }
            request = {"stream_name": self._stream, "config": config}
            subject = f"CONSUMER.CREATE.{self._stream}.{name}.{self._filter}"
            await self._jetstream.api(subject, request, timeout_s=_CREATION_S)
            self._last_s = self._loop.time()
            ready()
            while not self._lost.is_set() and wanted() and self._loop.time() - self._last_s < _SILENCE_S:
                await wait_at_most(self._lost, _HEARTBEAT_S)
            if self._error is not None:
                raise self._error
        finally:
            self._lost.set()
            with suppress(NatsError, OSError):
                await subscription.unsubscribe()

    async def _take(self, message: Msg) -> None:
        """Take a message of the stream, a heartbeat, or a question whether all was taken so far."""
        if self._lost.is_set():
            return
        self._last_s = self._loop.time()
        try:
            if message.reply.startswith("$JS.ACK."):
                tokens = message.reply.split(".")
                at = 5 if len(tokens) == 9 else 7  # With a domain and an account before the stream.
                self._delivered += 1
                if int(tokens[at + 1]) == self._delivered:
                    self._receive(int(tokens[at]), message.subject, message.data, int(tokens[at + 3]))
                else:
                    self._lost.set()
            elif message.reply:
                await message.respond(b"")
            elif (message.headers or {}).get("Nats-Last-Consumer") == str(self._delivered):
                self._idle()
            else:
                self._lost.set()  # Messages were lost on the way, and nothing came after them.
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._error = error
            self._lost.set()
