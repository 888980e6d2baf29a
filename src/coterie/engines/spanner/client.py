"""A gRPC client for Spanner that never retries a call.

It uses only the message types and the authentication of Google's library, whose own client would retry calls
and send metrics to another address.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Self

import google.auth
import grpc
import grpc.aio
from google.api_core.grpc_helpers_async import create_channel
from google.auth.exceptions import GoogleAuthError
from google.cloud.spanner_v1 import types
lazy from google.protobuf.message import Message

from coterie.errors import (
    CoterieError,
    InvalidConfiguration,
    Outcome,
    PermissionDenied,
    TooLarge,
    Unavailable,
)

from ..records import ConditionFailed
from .config import SpannerConfig

Row = list[str | None]
"""The cells of a row. Spanner sends integers, bytes and timestamps as text."""

_Code = grpc.StatusCode
_SPANNER = "/google.spanner.v1.Spanner/"
_SCOPES = [f"https://www.googleapis.com/auth/spanner.{each}" for each in ("data", "admin")]
_CLOSE_S = 1.0
_OPTIONS = [
    ("grpc.enable_retries", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.keepalive_time_ms", 120_000),  # As Google's own client.
    ("grpc.use_local_subchannel_pool", 1),
]
_NO_OTHER_ADDRESS = [("grpc.enable_http_proxy", 0), ("grpc.service_config_disable_resolution", 1)]


class MissingTable(InvalidConfiguration):
    """The database is there, but lacks one of Coterie's tables."""


class _Aborted(Unavailable):
    """Spanner has ended the transaction in favour of another."""


class SpannerClient:
    """A gRPC channel to one database, with a pool of sessions. Create it with `connect`."""

    def __init__(self, config: SpannerConfig, channel: grpc.aio.Channel) -> None:
        self.expiries: int = 0
        """How often Spanner did not find a session, because it had expired or the database was recreated."""
        self._config = config
        self._channel = channel
        self._metadata = (("google-cloud-resource-prefix", config.database),)
        self._idle: list[str] = []
        self._sessions = asyncio.Semaphore(config.max_in_flight + 8)  # Some for gets and renewals.

    @classmethod
    async def connect(cls, config: SpannerConfig) -> Self:
        """Return a client that connects at its first call. The emulator needs no credentials."""
        if config.emulator:
            return cls(config, grpc.aio.insecure_channel(config.emulator, _OPTIONS + _NO_OTHER_ADDRESS))
        try:
            credentials, _ = await asyncio.to_thread(google.auth.default, _SCOPES)
        except GoogleAuthError as error:
            hint = "set GOOGLE_APPLICATION_CREDENTIALS, or run: gcloud auth application-default login"
            raise InvalidConfiguration(
                f"no credentials were found for Spanner: {error}", hint=hint
            ) from error
        return cls(config, create_channel("spanner.googleapis.com:443", credentials, options=_OPTIONS))

    @asynccontextmanager
    async def session(self) -> AsyncIterator[str]:
        """Lend a session, which runs one transaction at a time.

        A session whose transaction may be open is left to expire, since deleting it can crash the emulator.
        """
        async with self._sessions:
            name = self._idle.pop() if self._idle else await self._create_session()
            try:
                yield name
            except ConditionFailed, _Aborted:
                self._idle.append(name)
                raise
            self._idle.append(name)

    async def _create_session(self) -> str:
        request = types.CreateSessionRequest.pb()(database=self._config.database, session={})
        name: str = types.Session.pb().FromString(await self.call("CreateSession", request)).name
        return name

    async def call(self, method: str, request: Message, *, service: str = _SPANNER) -> bytes:
        """Call a unary gRPC method once, and return the serialized response."""
        send = self._channel.unary_unary(service + method)
        try:
            answer: bytes = await send(request.SerializeToString(), metadata=self._metadata)
        except grpc.aio.AioRpcError as error:
            raise self._error(error, method) from error
        return answer

    async def read(self, **fields: Any) -> tuple[list[Row], Any]:
        """Return the rows for a `ReadRequest`, and its transaction. A plain `Read` fails beyond 10 MiB."""
        request = types.ReadRequest.pb()(**fields).SerializeToString()
        send = self._channel.unary_stream(_SPANNER + "StreamingRead")
        cells: Row = []
        transaction = None
        is_chunked = False
        try:
            async for message in send(request, metadata=self._metadata):
                part = types.PartialResultSet.pb().FromString(message)
                if transaction is None:
                    transaction = part.metadata.transaction
                new = [None if each.HasField("null_value") else each.string_value for each in part.values]
                if new:
                    if is_chunked:
                        new[0] = f"{cells.pop()}{new[0]}"
                    cells += new
                    is_chunked = part.chunked_value
        except grpc.aio.AioRpcError as error:
            raise self._error(error, "StreamingRead") from error
        width = len(fields["columns"])
        return [cells[start : start + width] for start in range(0, len(cells), width)], transaction

    async def close(self) -> None:
        """Delete the sessions, which Spanner would otherwise keep for an hour, and disconnect."""
        requests = [types.DeleteSessionRequest.pb()(name=name) for name in self._idle]
        self._idle.clear()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_CLOSE_S):
                    calls = (self.call("DeleteSession", each) for each in requests)
                    await asyncio.gather(*calls, return_exceptions=True)
        finally:
            await self._channel.close()

    def _error(self, error: grpc.aio.AioRpcError, method: str) -> CoterieError:
        code = error.code()
        details = (error.details() or error.code().name)[:500]
        text = f"{self._config.server_name}: {details}"
        if code is _Code.ABORTED:
            return _Aborted(details, outcome=Outcome.NOT_APPLIED)
        if code is _Code.NOT_FOUND and "Session not found" in details:
            self.expiries += 1
            self._idle.clear()  # The others have been idle for even longer.
            return Unavailable(details, outcome=Outcome.NOT_APPLIED)
        if code is _Code.NOT_FOUND and "Table not found" in details:
            return MissingTable(text, hint="restart a node, which creates the table")
        if code in {_Code.PERMISSION_DENIED, _Code.UNAUTHENTICATED}:
            hint = "check the login, and grant it roles/spanner.databaseUser on the database"
            return PermissionDenied(text, hint=hint)
        if code is _Code.RESOURCE_EXHAUSTED and "larger than max" in details:
            return TooLarge(text, hint="write less in one commit")
        if code in {_Code.NOT_FOUND, _Code.INVALID_ARGUMENT, _Code.UNIMPLEMENTED} and method != "Commit":
            hint = "name an existing database with the GoogleSQL dialect: Coterie creates only its tables"
            return InvalidConfiguration(text, hint=hint)
        if method == "Commit":
            return Unavailable(text, outcome=Outcome.UNKNOWN)
        return Unavailable(details, outcome=Outcome.NOT_APPLIED)  # It is tried again.
