"""The gRPC client for etcd. It logs in, applies timeouts, and retries on other members when that is safe."""

import asyncio
import itertools
from pathlib import Path

import grpc
import grpc.aio

from coterie._core.concurrency.background import Background, wait_at_most
from coterie._core.engines.common.shared import engine_closed
from coterie.engines.api import Entropy
from coterie.errors import CoterieError, InvalidConfiguration, Outcome, Overloaded, Unavailable

from .config import EtcdConfig
from .messages import RANGE, AuthenticateRequest, AuthenticateResponse, RangeRequest, RangeResponse
from .refusals import FailedCall, failed_call
from .watchdog import Watchdog

_FIRST_BACKOFF_S = 0.02
_LONGEST_BACKOFF_S = 0.5
_CLOSE_S = 2.0
_AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"
_TERM_TIMEOUT_S = 0.5
_REQUIRE_LEADER = grpc.aio.Metadata(("hasleader", "true"))
"""The gRPC metadata that makes a member refuse a call at once if the member has no leader."""
_OPTIONS = [
    # The client decides what is sent again: a repeated transaction could be applied twice.
    ("grpc.enable_retries", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Pings find a connection that is dead without having been closed. The server allows one every 5 seconds.
    ("grpc.keepalive_time_ms", 6000),
    ("grpc.keepalive_timeout_ms", 3000),
    # By default, gRPC waits a minute for the answer to a ping, and pings an idle watch only once a minute.
    ("grpc.http2.ping_timeout_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
    # Engines share no connection, so that one can be closed without the others.
    ("grpc.use_local_subchannel_pool", 1),
]


class _LeaderChanged(Exception):
    """etcd elected a new leader while a call was in flight, so the call may never be answered."""


_FAILURES = (
    _LeaderChanged,
    grpc.aio.AioRpcError,
    grpc.aio.UsageError,
    grpc.aio.InternalError,
    asyncio.CancelledError,
)


class EtcdClient:
    """Sends calls to one member of the etcd cluster, and switches to the next member after a failure."""

    def __init__(self, config: EtcdConfig, entropy: Entropy) -> None:
        self.config: EtcdConfig = config
        self._entropy = entropy
        self._loop = asyncio.get_running_loop()
        self._channels: dict[int, grpc.aio.Channel] = {}
        self._methods: dict[tuple[int, str], grpc.aio.UnaryUnaryMultiCallable] = {}
        self._current = entropy.randbelow(len(config.endpoints))
        self._token = ""
        self._logging_in: asyncio.Task[None] | None = None
        self.background: Background = Background(entropy.random)
        """The background tasks, such as watches and compaction, which stop when the client is closed."""
        self._watchdog = Watchdog(self._probe_term, self.background)
        self._in_flight = asyncio.Semaphore(config.max_in_flight)
        self.pending_calls: int = 0
        """How many calls have no result yet."""
        self._idle = asyncio.Event()
        self._closed = False
        self.switches: int = 0
        """How often the client has switched to the next member."""

    async def call(
        self,
        method: str,
        request: bytes,
        *,
        idempotent: bool = True,
        once: bool = False,
        stream: bool = False,
    ) -> bytes:
        """Return the response to `request`, or the first response of a method that answers with a `stream`.

        The call is tried until `operation_timeout_s`, or `once` on each member. If it is not `idempotent` it
        is not sent again after it may have been applied. Raises `Unavailable` (whose outcome says whether
        it may have been), `Compacted`, and the other errors of `failed_call`.
        """
        if self._closed:
            raise engine_closed()
        if self.pending_calls >= self.config.max_waiting:
            raise Overloaded(
                f"too many pending requests to etcd: {self.pending_calls}", hint="reduce concurrency"
            )
        self.pending_calls += 1
        try:
            return await self._call(method, request, idempotent, once, stream)
        finally:
            self.pending_calls -= 1
            if self.pending_calls == 0:
                self._idle.set()

    async def read(self, request: RangeRequest, *, once: bool = False) -> RangeResponse:
        """Read a key or a range of keys, as `call` does."""
        return RangeResponse.FromString(await self.call(RANGE, request.SerializeToString(), once=once))

    async def _call(self, method: str, request: bytes, idempotent: bool, once: bool, stream: bool) -> bytes:
        config = self.config
        deadline = self._loop.time() + config.operation_timeout_s
        outcome = Outcome.NOT_APPLIED
        pause_s = _FIRST_BACKOFF_S
        last_error = ""
        for attempt in itertools.count(1):
            left_s = deadline - self._loop.time()
            if self._closed or left_s <= 0:
                text = (
                    f"{config.server_name} did not respond within {config.operation_timeout_s:g} s "
                    f"{last_error}"
                )
                raise Unavailable(text.strip(), outcome=outcome)
            member = self._current
            timeout_s = min(left_s, config.attempt_timeout_s) if idempotent else left_s
            send = self._first_of_stream if stream else self._unary
            try:
                async with self._in_flight:
                    return await send(member, method, request, timeout_s)
            except _FAILURES as error:
                failure = self._failure(error)
            last_error = f"({failure.error})"
            if failure.outcome is Outcome.UNKNOWN:
                outcome = Outcome.UNKNOWN
            if isinstance(failure.error, CoterieError):
                failure.error.outcome = outcome
            if failure.leave_member:
                self.leave(member)
            tried_all = once and attempt >= len(config.endpoints)
            if not failure.retry or tried_all or (outcome is Outcome.UNKNOWN and not idempotent):
                raise failure.error
            if failure.log_in:
                if attempt > 3:
                    raise failure.error
                self._token = ""
                continue
            if attempt % len(config.endpoints) == 0:
                await asyncio.sleep(min(pause_s, max(deadline - self._loop.time(), 0)))
                pause_s = min(pause_s * (1.5 + self._entropy.random()), _LONGEST_BACKOFF_S)
        raise AssertionError  # The loop ends only by `return` and `raise`.

    def _failure(self, error: BaseException) -> FailedCall:
        """Classify the error of an attempt. If the caller itself was cancelled, raise `error` again."""
        if isinstance(error, grpc.aio.AioRpcError):
            return failed_call(error.code(), error.details() or "", self.config.server_name)
        if isinstance(error, _LeaderChanged):
            return FailedCall(
                Unavailable("etcd's leader changed during the request"), Outcome.UNKNOWN, retry=True
            )
        # When a channel is closed, gRPC cancels its calls and not the tasks that wait for them.
        task = asyncio.current_task()
        if not self._closed or (task is not None and task.cancelling()):
            raise error
        return FailedCall(Unavailable("the engine was closed during the request"), Outcome.UNKNOWN)

    async def _unary(self, member: int, method: str, request: bytes, timeout_s: float) -> bytes:
        metadata = await self.metadata(member) if self.config.user else _REQUIRE_LEADER
        call = self._method(member, method)(request, timeout=timeout_s, metadata=metadata)
        sent = self._watchdog.watch(member, call)
        try:
            response: bytes = await call
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if not sent.given_up or (task is not None and task.cancelling()):
                raise
            raise _LeaderChanged from None
        finally:
            self._watchdog.forget(sent)
        self._watchdog.last_response = response
        return response

    async def _probe_term(self, member: int) -> bytes:
        """Return a response whose header has the member's Raft term, or empty bytes if the call fails.

        The read is a stale one, for which the member does not ask the leader.
        """
        request = RangeRequest(key=f"{self.config.prefix}/k/".encode(), keys_only=True, serializable=True)
        try:
            metadata = await self.metadata(member)
            response: bytes = await self._method(member, RANGE)(
                request.SerializeToString(), timeout=_TERM_TIMEOUT_S, metadata=metadata
            )
        except grpc.aio.AioRpcError, grpc.aio.UsageError:
            return b""
        return response

    async def _first_of_stream(self, member: int, method: str, request: bytes, timeout_s: float) -> bytes:
        call = self.open_stream(member, method, await self.metadata(member), timeout_s)
        try:
            await call.write(request)
            response = await call.read()
            if response is grpc.aio.EOF:
                raise grpc.aio.AioRpcError(
                    await call.code(), grpc.aio.Metadata(), grpc.aio.Metadata(), await call.details()
                )
            found: bytes = response
            return found
        finally:
            call.cancel()

    def open_stream(
        self, member: int, method: str, metadata: list[tuple[str, str]], timeout_s: float | None = None
    ) -> grpc.aio.StreamStreamCall[bytes, bytes]:
        """Begin a bidirectional stream with `member`."""
        return self._channel(member).stream_stream(method)(metadata=metadata, timeout=timeout_s)

    @property
    def member(self) -> int:
        """The index in `config.endpoints` of the member that currently receives the calls."""
        return self._current

    def leave(self, member: int) -> None:
        """Switch from `member` to the next member, unless another call has already done so."""
        if self._current == member and len(self.config.endpoints) > 1:
            self._current = (member + 1) % len(self.config.endpoints)
            self.switches += 1

    async def metadata(self, member: int) -> list[tuple[str, str]]:
        """Return the gRPC metadata for a call: the demand for a leader, and the auth token, if any."""
        found = [*_REQUIRE_LEADER]
        if self.config.user:
            if not self._token:
                await self._log_in(member)
            if self._token:
                found.append(("token", self._token))
        return found

    def log_out(self) -> None:
        """Discard an auth token that a member has rejected, so that the next call logs in again."""
        self._token = ""

    async def _log_in(self, member: int) -> None:
        if self._logging_in is None or self._logging_in.done():
            self._logging_in = self._loop.create_task(self._authenticate(member))
        await asyncio.shield(self._logging_in)

    async def _authenticate(self, member: int) -> None:
        request = AuthenticateRequest(name=self.config.user, password=self.config.password)
        try:
            response = await self._method(member, _AUTHENTICATE)(
                request.SerializeToString(), timeout=self.config.attempt_timeout_s
            )
        except grpc.aio.AioRpcError as error:
            if "authentication is not enabled" in (error.details() or ""):
                return
            raise
        self._token = AuthenticateResponse.FromString(response).token

    def _method(self, member: int, method: str) -> grpc.aio.UnaryUnaryMultiCallable:
        found = self._methods.get((member, method))
        if found is None:
            found = self._methods[member, method] = self._channel(member).unary_unary(method)
        return found

    def _channel(self, member: int) -> grpc.aio.Channel:
        if self._closed:
            raise grpc.aio.UsageError("the engine is closed")
        found = self._channels.get(member)
        if found is None:
            address = self.config.endpoints[member]
            config = self.config
            if config.tls:
                found = grpc.aio.secure_channel(address, _tls_credentials(config), options=_OPTIONS)
            else:
                found = grpc.aio.insecure_channel(address, options=_OPTIONS)
            self._channels[member] = found
        return found

    async def close(self) -> None:
        """Wait up to two seconds for the calls in flight, and then close all channels."""
        await self._wait_idle()
        self._closed = True
        await self.background.stop()
        for channel in self._channels.values():
            await channel.close()
        await self._wait_idle()

    async def _wait_idle(self) -> None:
        self._idle.clear()
        if self.pending_calls:
            await wait_at_most(self._idle, _CLOSE_S)


def _tls_credentials(config: EtcdConfig) -> grpc.ChannelCredentials:
    files = (config.ca_file, config.key_file, config.cert_file)
    try:
        ca, key, certificate = (Path(file).read_bytes() if file else None for file in files)
    except OSError as error:
        raise InvalidConfiguration(f"cannot read a TLS file that the etcd URL names: {error}") from error
    return grpc.ssl_channel_credentials(ca, key, certificate)
