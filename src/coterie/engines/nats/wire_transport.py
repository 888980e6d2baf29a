"""The connection to NATS that all sessions of a node share."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.errors import Error as NatsError

from ...errors import InvalidConfiguration, Outcome, Unavailable
from ...ports.background import cancel_and_wait
from ...ports.entropy import Entropy
from ..common.connection import CallLimits
from ..common.steps import Steps
from .client import EndableClient
from .config import NatsConfig
from .connection import Connection
from .wire_messages import BATCH_HEAD_BYTES, MESSAGE_HEAD_BYTES, Close, encode

if TYPE_CHECKING:
    from .wire_session import Session

__all__ = ["WireLimits", "WireTransport"]

_log = logging.getLogger("coterie.wire.nats")
_FLUSH_S = 1.0
_MIN_PAYLOAD = 16 * 1024
_MAX_PAYLOAD = 1024 * 1024
"""The largest message of NATS that is sent, also where the servers would take a larger one."""


@dataclass(frozen=True, kw_only=True, slots=True)
class WireLimits(CallLimits):
    """Every bound that the wire keeps. Validated on construction."""

    keepalive_s: float = 2.0
    """How often an end that has nothing else to send sends a keepalive."""
    silence_s: float = 8.0
    """After how long without a message from the other end a session is over."""
    window_bytes: int = 4 * 1024 * 1024
    """How much of a session may be sent and not received yet; more waits. At least four messages of NATS."""
    max_sessions: int = 4096
    """How many sessions a listener has at most; more are refused."""

    def __post_init__(self) -> None:
        CallLimits.__post_init__(self)
        self._check_numbers({"max_sessions": 1 << 20})
        if not 0 < self.keepalive_s < self.silence_s:
            raise InvalidConfiguration("keepalive_s must be above 0 and below silence_s")
        if not 65_536 <= self.window_bytes <= self.max_unread_bytes:
            raise InvalidConfiguration("window_bytes must be at least 65536 and at most max_unread_bytes")


class WireTransport(Connection):
    """Passes messages to the sessions, and sends theirs. When the connection is lost, all sessions end."""

    def __init__(self, config: NatsConfig, entropy: Entropy, limits: WireLimits) -> None:
        super().__init__(config, entropy)
        self.limits = limits
        self.space: str = f"{config.prefix}.wire"
        """All subjects of the wire begin with it."""
        self.base: str = f"{self.space}.to.{entropy.secret(16).hex()}"
        """The subjects of this node's sessions begin with it."""
        self.name: str = f"nats:{self.base[-8:]}"
        """What other nodes call this one in their logs; its address once it listens."""
        self.sessions: dict[str, Session] = {}
        self.served: dict[str, Callable[[Msg], Awaitable[None]]] = {}
        """The listeners of this node, by subject."""
        self.steps: Steps
        """Starts the handlers. Set by `open`."""
        self._subscriptions: dict[str, Subscription] = {}
        self._tokens = 0
        self._out: deque[tuple[str, bytes, str]] = deque()
        self._to_write = asyncio.Event()
        self._written = asyncio.Event()
        self._written.set()
        self._writer: asyncio.Task[None] | None = None

    async def open(self) -> None:
        await super().open()
        if self.client.max_payload < _MIN_PAYLOAD:
            await super().close()
            raise InvalidConfiguration(
                f"{self.server_name} takes messages of up to {self.client.max_payload} bytes only",
                hint=f"set max_payload of the servers to {_MIN_PAYLOAD} or more",
            )
        self.steps = Steps(asyncio.get_running_loop())
        self._writer = self.background.run("the messages of calls over NATS", self._write)

    @property
    def frame_bytes(self) -> int:
        """How many bytes of a session's messages fit one message of NATS."""
        return min(self.client.max_payload, _MAX_PAYLOAD) - BATCH_HEAD_BYTES

    @property
    def max_message_bytes(self) -> int:
        """The largest message that is sent in parts: a body, and what comes with it."""
        return self.limits.max_body_bytes + MESSAGE_HEAD_BYTES

    @property
    def window_bytes(self) -> int:
        """How much of a session may be sent and not received yet."""
        return max(self.limits.window_bytes, 4 * self.frame_bytes)

    # Sessions

    def add(self, session: Session) -> str:
        """Pass messages to a session from now on. Returns its token, the last part of its subject."""
        self._tokens += 1
        self.sessions[str(self._tokens)] = session
        return str(self._tokens)

    def remove(self, session: Session) -> None:
        self.sessions.pop(session.token, None)

    async def subscribe(self, client: EndableClient) -> None:
        await client.subscribe(f"{self.base}.>", cb=self._arrived)
        for subject, take in self.served.items():
            self._subscriptions[subject] = await client.subscribe(subject, cb=take)

    async def disconnected(self) -> None:
        self._out.clear()
        for session in tuple(self.sessions.values()):
            session.finish(
                Unavailable(f"the connection to {self.server_name} was lost", outcome=Outcome.UNKNOWN)
            )

    async def _arrived(self, message: Msg) -> None:
        token, _, number = message.subject.removeprefix(f"{self.base}.").partition(".")
        session = self.sessions.get(token)
        if number:  # From a server: nobody listens for the session's message with this number.
            if session is not None and number.isdigit():
                session.undeliverable(int(number))
        elif session is not None:
            session.receive(message.data, message.reply.rpartition(".")[0])
        else:
            self.refuse(message.reply, Close("unavailable", "there is no such session"))

    def refuse(self, reply: str, message: Close) -> None:
        """Answer a message that belongs to no session here, and that came with the reply subject `reply`."""
        to = reply.rpartition(".")[0]
        if to.startswith(f"{self.space}.to."):
            self.post(to, encode((0, 0, [message])), "")

    # Writing

    def post(self, subject: str, data: bytes, reply: str) -> None:
        """Send a message after all others of this node. It is lost if there is no connection."""
        if self.client.is_connected:
            self._out.append((subject, data, reply))
            self._written.clear()
            self._to_write.set()

    async def _write(self) -> None:
        while True:
            while self._out:
                subject, data, reply = self._out.popleft()
                try:
                    await self.client.publish(subject, data, reply)
                except (NatsError, OSError, TimeoutError) as error:
                    # The other end will notice the gap, or a timeout.
                    _log.warning("%s: %r", subject, error)
            self._to_write.clear()
            self._written.set()
            await self._to_write.wait()

    async def flush(self) -> None:
        """Return when the server has received what was sent, or after a second.

        nats-py's own `flush` overtakes messages that it has not written yet. A message to oneself does not.
        """
        echo = asyncio.Event()
        with self.inbox(lambda _: echo.set()) as inbox, suppress(NatsError, OSError, TimeoutError):
            async with asyncio.timeout(_FLUSH_S):
                await self._written.wait()
                if self.client.is_connected:
                    await self.client.publish(inbox, b"")
                    await echo.wait()

    # Listening

    async def probe(self, subject: str) -> bool:
        """Return whether somebody listens at `subject`. Raises `Unavailable` without an answer."""
        try:
            answer = await self.request(subject, b"", None, self.limits.connect_timeout_s)
        except (NatsError, OSError, TimeoutError) as error:
            what = (
                f"{self.server_name} does not tell whether {subject!r} is free: {self.last_error or error!r}"
            )
            raise Unavailable(what, outcome=Outcome.NOT_APPLIED) from error
        return not (answer.headers and answer.headers.get("Status") == "503")

    async def serve(self, subject: str, take: Callable[[Msg], Awaitable[None]]) -> None:
        """Pass messages for `subject` to `take`, even after a reconnection."""
        self.served[subject] = take
        with suppress(NatsError, OSError):  # A lost connection restores the subscription when it is back.
            self._subscriptions[subject] = await self.client.subscribe(subject, cb=take)
        await self.flush()

    async def leave(self, subject: str) -> None:
        """Stop listening at `subject`. Messages that the servers have sent already are still taken."""
        self.served.pop(subject, None)
        subscription = self._subscriptions.pop(subject, None)
        with suppress(NatsError, OSError, ValueError):
            if subscription is not None:
                # nats-py's own method drops messages that are under way, whose senders would wait in vain.
                await self.client._send_unsubscribe(subscription._id)  # noqa: SLF001
                await self.flush()
                await subscription.unsubscribe()

    async def close(self) -> None:
        if self._writer is not None:
            await self.flush()
            await cancel_and_wait([self._writer])
            self._writer = None
            await self.steps.close()
        await super().close()
