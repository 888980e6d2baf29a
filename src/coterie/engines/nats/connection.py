"""A connection to NATS that is made again when it is lost, and requests over it."""

from __future__ import annotations

import asyncio
import enum
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from nats.aio.msg import Msg
from nats.errors import Error as NatsError
from nats.errors import FlushTimeoutError, NoServersError

from ...errors import CoterieError, Outcome, PermissionDenied, Unavailable
from ...ports.background import Background
from ...ports.entropy import Entropy
from ..common.shared import engine_closed
from .client import EndableClient
from .config import NatsConfig

__all__ = ["ATTEMPT_S", "PAUSE_S", "NatsConnection", "NoAnswer"]

_log = logging.getLogger("coterie.nats")
ATTEMPT_S = 1.0
"""How long one request may take before it is sent again."""
PAUSE_S = 0.05
"""How long to wait before that."""
_MAX_PAUSE_S = 2.0
_LEAVE_AFTER_S = 5.0
"""How long requests may fail before the client turns to another member: about one election."""
_LEAVE_NEXT_AFTER_S = 2.0
"""The same for the members that it tries next."""


class NoAnswer(enum.Enum):
    """Why a request has no answer."""

    NO_RESPONDERS = 1
    """Nobody listens: there is no such stream, or it has no leader. Nothing has happened."""

    TIMEOUT = 2
    """The request or its answer was lost, or takes longer."""


class NatsConnection:
    """One connection. The client library reconnects; when it gives up, a new client takes over."""

    def __init__(self, config: NatsConfig, entropy: Entropy) -> None:
        self.config: NatsConfig = config
        self.background: Background = Background(entropy.random)
        """What runs as long as the connection is open."""
        self.server_name: str = config.server_name
        self.client: EndableClient = EndableClient()
        self.closed: bool = False
        self.last_error: str = ""
        """The client's last error since it was connected."""
        self._last_cause: Exception | None = None
        self._login_required = False
        self._failing_since: float | None = None
        self._replacing: asyncio.Task[None] | None = None
        self._inbox = ""
        self._requests = 0
        self._replies: dict[str, Callable[[Msg], None]] = {}

    @property
    def clustered(self) -> bool:
        """Whether the server is a member of a cluster."""
        return bool(self.client._server_info.get("cluster"))  # noqa: SLF001 - nats-py has no other way

    @property
    def version(self) -> tuple[int, ...]:
        """The version of the server, as numbers."""
        version = self.client.connected_server_version
        return version.major, version.minor, version.patch

    async def open(self) -> None:
        """Connect.

        Raises:
            PermissionDenied: the servers refuse the login.
            Unavailable: no server can be reached.
        """
        try:
            await self._connect()
        except (NatsError, NoServersError, OSError, TimeoutError) as error:
            await self.close()
            text = f"{self.last_error} {error}".strip() or type(error).__name__
            # A server that refuses the login may close the connection before the client has read why.
            reset = isinstance(self._last_cause, BrokenPipeError | ConnectionResetError)
            login = "authorization" in text.lower() or "authentication" in text.lower()
            if login or (reset and self._login_required):
                raise PermissionDenied(
                    f"{self.server_name} refuses the login: {text}", hint="is the URL's login right?"
                ) from error
            raise Unavailable(
                f"{self.server_name} cannot be reached: {text}", outcome=Outcome.NOT_APPLIED
            ) from error
        except BaseException:
            await self.close()
            raise

    async def _connect(self) -> None:
        config = self.config
        client = EndableClient()
        options: dict[str, Any] = {
            "name": "coterie",
            "connect_timeout": config.connect_timeout_s,
            "reconnect_time_wait": 0.05,
            # Until the client is connected, one round is enough. After that it tries without end.
            "max_reconnect_attempts": 1,
            "dont_randomize": True,
            "flush_timeout": ATTEMPT_S,
            "ping_interval": 1,
            "max_outstanding_pings": 2,
            "error_cb": self._failed,
            "reconnected_cb": self._reconnected,
            "disconnected_cb": self.disconnected,
            "closed_cb": self._gave_up,
            "tls": config.tls_context(),
            "user": config.user or None,
            "password": config.password or None,
            "token": config.token or None,
            "user_credentials": config.creds_file or None,
        }
        scheme = "tls" if config.tls else "nats"
        servers = [f"{scheme}://{server}" for server in config.servers]
        try:
            async with asyncio.timeout((len(servers) + 1) * config.connect_timeout_s):
                await client.connect(servers, **options)
            client.options["max_reconnect_attempts"] = -1
            self._inbox = client.new_inbox()
            await client.subscribe(f"{self._inbox}.*", cb=self._replied)
            self.check()  # The engine may have been closed meanwhile.
        except BaseException:
            self._login_required = bool(client._server_info.get("auth_required"))  # noqa: SLF001 - as above
            await client.end()
            raise
        self.client, self.last_error = client, ""

    async def disconnected(self) -> None:
        """Called when the connection is lost. The client reconnects and restores its subscriptions."""

    async def close(self) -> None:
        """End the connection. Idempotent."""
        self.closed = True
        await self.background.stop()
        await self.client.end()

    async def _failed(self, error: Exception) -> None:
        if isinstance(error, FlushTimeoutError):
            return  # The caller that waits for an answer will report it.
        text = str(error) or type(error).__name__
        # The client tries many times a second: one warning an outage is enough.
        _log.log(logging.DEBUG if self.last_error else logging.WARNING, "%s: %s", self.server_name, text)
        self.last_error, self._last_cause = text, error

    async def _reconnected(self) -> None:
        self.last_error = ""
        _log.info("connected to %s again", self.server_name)

    async def _gave_up(self) -> None:
        # The client closes itself when a server refuses the login, which may be so only for a moment.
        if not self.closed and self.client.is_closed and (self._replacing is None or self._replacing.done()):
            self._replacing = self.background.run("the reconnection to NATS", self._replace_client)

    async def _replace_client(self) -> None:
        pause_s = PAUSE_S
        while self.client.is_closed and not self.closed:
            try:
                await self._connect()
            except (NatsError, NoServersError, OSError, TimeoutError, CoterieError) as error:
                await self._failed(error)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _MAX_PAUSE_S)

    def check(self) -> None:
        """Raise `Unavailable` if the engine was closed."""
        if self.closed:
            raise engine_closed()

    async def attempt(
        self, subject: str, body: bytes, headers: dict[str, str] | None, deadline: float, *, sent: bool
    ) -> bytes | NoAnswer:
        """Send a request once, and return the answer if there is one.

        Raises `Unavailable` after the deadline. `sent` is whether an earlier attempt may have arrived.
        """
        left = await self.connected(deadline, sent=sent)
        try:
            message = await self.request(subject, body, headers, min(ATTEMPT_S, left))
        except (NatsError, OSError, TimeoutError) as error:
            _log.debug("%s: %r", subject, error)
            self._raise_if_denied(subject, sent=sent)
            await self.member_failed()
            return NoAnswer.TIMEOUT
        if message.headers and message.headers.get("Status") == "503":
            await self.member_failed()
            return NoAnswer.NO_RESPONDERS
        return message.data

    async def connected(self, deadline: float, *, sent: bool) -> float:
        """Wait until the client is connected, and return how much time is left. Raises as `attempt` does."""
        loop = asyncio.get_running_loop()
        while True:
            if self.closed:
                outcome = Outcome.UNKNOWN if sent else Outcome.NOT_APPLIED
                raise engine_closed(outcome)
            left = deadline - loop.time()
            if left <= 0:
                raise self.unavailable(sent=sent)
            if self.client.is_connected:
                return left
            await asyncio.sleep(min(PAUSE_S, left))

    async def request(
        self, subject: str, body: bytes, headers: dict[str, str] | None, timeout_s: float
    ) -> Msg:
        """Send a request and return the reply. Raises `TimeoutError` or the client's errors."""
        # nats-py's own method may swallow a cancellation in Python 3.11.
        loop = asyncio.get_running_loop()
        reply: asyncio.Future[Msg | None] = loop.create_future()

        def take(message: Msg | None) -> None:
            if not reply.done():
                reply.set_result(message)

        with self.inbox(take) as inbox:
            timer = loop.call_later(timeout_s, take, None)
            try:
                await self.client.publish(subject, body, inbox, headers)
                message = await reply
            finally:
                timer.cancel()
        if message is None:
            raise TimeoutError
        return message

    @contextmanager
    def inbox(self, receive: Callable[[Msg], None]) -> Iterator[str]:
        """Pass to `receive` what is sent to the subject that this returns."""
        self._requests += 1
        token = str(self._requests)
        self._replies[token] = receive
        try:
            yield f"{self._inbox}.{token}"
        finally:
            del self._replies[token]

    async def _replied(self, message: Msg) -> None:
        receive = self._replies.get(message.subject.rpartition(".")[2])
        if receive is not None:
            receive(message)

    def _raise_if_denied(self, subject: str, *, sent: bool) -> None:
        said = self.last_error.lower()  # nats-py writes the subject in lower case.
        if "permissions violation" in said and f'"{subject.lower()}"' in said:
            raise PermissionDenied(
                f"{self.server_name} refuses this: {self.last_error}",
                hint="let the user publish to $JS.API.> and to all that begins with the prefix",
                outcome=Outcome.UNKNOWN if sent else Outcome.NOT_APPLIED,
            )

    def member_worked(self) -> None:
        """Note that the member answered as it should."""
        self._failing_since = None

    async def member_failed(self) -> None:
        """Note that the member was of no use, and go to another one if that has lasted for long.

        The member may be cut off from the others and not from this client.
        """
        now = asyncio.get_running_loop().time()
        if self._failing_since is None:
            self._failing_since = now
        elif now - self._failing_since > _LEAVE_AFTER_S and len(self.config.servers) > 1:
            self._failing_since = now - _LEAVE_AFTER_S + _LEAVE_NEXT_AFTER_S
            await self.client.force_reconnect()

    def unavailable(self, *, sent: bool) -> Unavailable:
        """Return the error for a request without an answer in time."""
        return Unavailable(
            f"{self.server_name} does not answer",
            outcome=Outcome.UNKNOWN if sent else Outcome.NOT_APPLIED,
        )
