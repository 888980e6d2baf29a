"""A connection to one member of ZooKeeper at a time.

Nothing depends on a session, so each connection has a new one. We do not use kazoo, because it lacks
`multiRead`, the only way to read several znodes atomically, and needs threads or gevent.
"""

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from struct import pack, unpack_from

from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.engines.common.shared import fail
from coterie._core.ports.addresses import split_address
from coterie.engines.api import Entropy
from coterie.errors import InvalidConfiguration, Outcome, PermissionDenied, TooLarge, Unavailable

from ..records.small import MembersConfig
from .messages import ErrorCode, Op, sized

MAX_REQUEST_BYTES = 1_000_000
"""The maximum size of a request. A server drops the connection without an error at about this size."""
_MAX_RESPONSE_BYTES = 512 * 1024 * 1024
_SESSION_MS = 30_000
"""The session timeout. The client needs no pings, because the Store polls its leases far more often."""
_NOTIFICATION_XID = -1
_LOGIN_XID = -4

_Response = tuple[int, int, bytes]
"""The transaction id (zxid), the error code and the body of a response."""


@dataclass(frozen=True, kw_only=True)
class ZooKeeperConfig(MembersConfig):
    """The settings in a URL such as `zookeeper://user:password@host1:2181,host2:2181?prefix=shop`.

    The login uses ZooKeeper's authentication scheme `digest`.
    """

    scheme = "zookeeper"
    port = 2181
    login = "user:password"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.password and not self.user:
            raise InvalidConfiguration(
                "the URL has a password but no user", hint="write zookeeper://user:password@HOST"
            )


def denied(config: ZooKeeperConfig) -> PermissionDenied:
    return PermissionDenied(
        f"{config.server_name} denied access to /{config.prefix}",
        hint="give the URL the user and the password that created it, or another prefix",
    )


class ZooKeeperConnection:
    """A connection to one member, which responds to requests in order.

    `notify` receives the path of each watched znode that changes, and None when the connection ends.
    """

    def __init__(
        self,
        config: ZooKeeperConfig,
        streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        notify: Callable[[str | None], None],
    ) -> None:
        self._is_aborted = False
        self._config = config
        self._reader, self._writer = streams
        self._notify = notify
        self._waiting: dict[int, asyncio.Future[_Response]] = {}
        self._xid = 0
        self._listening: list[asyncio.Task[None]] = []

    @property
    def is_broken(self) -> bool:
        """Whether the connection has ended. The transport may close a moment before `_listen` notices."""
        return self._is_aborted or self._writer.transport.is_closing()

    async def begin(self) -> None:
        """Open the session. A member without a quorum hangs up instead."""
        self._write(sized(pack(">iqiq", 0, 0, _SESSION_MS, 0) + sized(bytes(16)) + b"\0"))
        version, timeout_ms = unpack_from(">ii", await self._receive())
        if version or timeout_ms <= 0:
            raise ConnectionError("the server sent an invalid ZooKeeper handshake")
        if self._config.user:
            login = sized("digest") + sized(f"{self._config.user}:{self._config.password}")
            self._write(sized(pack(">iii", _LOGIN_XID, Op.AUTH, 0) + login))
            _, _, error_code = unpack_from(">iqi", await self._receive())
            if error_code:
                raise denied(self._config)
        self._listening.append(asyncio.create_task(self._listen(), name="answers of ZooKeeper"))

    def send(self, op: Op, body: bytes) -> asyncio.Future[_Response]:
        """Send a request at once, and return a future that `answer` turns into the response."""
        if len(body) > MAX_REQUEST_BYTES:
            raise TooLarge(
                f"a commit to ZooKeeper must have at most {MAX_REQUEST_BYTES:,} bytes, got {len(body):,}"
            )
        if self.is_broken:
            raise Unavailable("the connection to ZooKeeper was lost", outcome=Outcome.NOT_APPLIED)
        self._xid = self._xid % 2**30 + 1
        future = self._waiting[self._xid] = asyncio.get_running_loop().create_future()
        self._write(sized(pack(">ii", self._xid, op) + body))
        return future

    async def answer(self, sent: asyncio.Future[_Response]) -> tuple[int, bytes]:
        """Wait for a response, and return the member's latest transaction id (zxid) and the body."""
        try:
            async with asyncio.timeout(self._config.attempt_timeout_s):
                zxid, code, body = await sent
        except TimeoutError:
            self.abort()
            raise Unavailable(f"{self._config.server_name} did not respond") from None
        if body or not code:
            return zxid, body
        if code == ErrorCode.UNIMPLEMENTED:
            raise InvalidConfiguration(f"{self._config.server_name} is older than 3.6", hint="upgrade it")
        if code in {ErrorCode.NO_AUTH, ErrorCode.LOGIN_REQUIRED}:
            raise denied(self._config)
        raise Unavailable(f"ZooKeeper returned the error code {code}")

    def abort(self) -> None:
        if not self._is_aborted:
            self._is_aborted = True
            self._writer.transport.abort()
            fail(self._waiting.values(), Unavailable("the connection to ZooKeeper was lost"))
            self._notify(None)

    async def close(self) -> None:
        # The server would otherwise keep the session and its watch for a while.
        self._write(sized(pack(">ii", 0, Op.CLOSE)))
        self.abort()
        await cancel_and_wait(self._listening)

    def _write(self, message: bytes) -> None:
        if not self.is_broken:  # On a closed transport, uvloop raises `RuntimeError`.
            self._writer.write(message)

    async def _receive(self) -> bytes:
        size = int.from_bytes(await self._reader.readexactly(4))
        if not 16 <= size <= _MAX_RESPONSE_BYTES:
            raise ConnectionError(
                f"the server sent an invalid ZooKeeper response: its length is {size:,} bytes"
            )
        return await self._reader.readexactly(size)

    async def _listen(self) -> None:
        try:
            while True:
                body = await self._receive()
                xid, zxid, code = unpack_from(">iqi", body)
                if xid == _NOTIFICATION_XID:
                    self._notify(body[28:].decode(errors="replace"))
                    continue
                future = self._waiting.pop(xid, None)
                if future is not None and not future.done():
                    future.set_result((zxid, code, body[16:]))
        except OSError, EOFError:
            pass
        finally:
            self.abort()


class ZooKeeperClient:
    """Keeps a connection, and turns to the next member when it breaks."""

    def __init__(
        self, config: ZooKeeperConfig, entropy: Entropy, notify: Callable[[str | None], None]
    ) -> None:
        self._config = config
        self._notify = notify
        self._member = entropy.randbelow(len(config.endpoints))
        self._connection: ZooKeeperConnection | None = None
        self._connecting = asyncio.Lock()

    async def connection(self) -> ZooKeeperConnection:
        """Return the connection. If there is none, try one member, or raise `Unavailable`."""
        async with self._connecting:
            if self._connection is None or self._connection.is_broken:
                await self.close()
                self._member = (self._member + 1) % len(self._config.endpoints)
                self._connection = await self._connect(self._config.endpoints[self._member])
            return self._connection

    async def _connect(self, member: str) -> ZooKeeperConnection:
        config = self._config
        host, port = split_address(member)
        try:
            async with asyncio.timeout(config.attempt_timeout_s / 2):
                streams = await asyncio.open_connection(host, port, ssl=config.tls_context())
                connection = ZooKeeperConnection(config, streams, self._notify)
                try:
                    await connection.begin()
                except BaseException:
                    connection.abort()
                    raise
        except ssl.SSLCertVerificationError as error:
            hint = "set ca_file to the certificate of the server's CA"
            raise InvalidConfiguration(
                f"the certificate of {member} is not trusted: {error.verify_message}", hint=hint
            ) from error
        except EOFError:
            why = f"{member} closed the connection: it has no quorum, or requires TLS or a certificate"
            raise Unavailable(why, outcome=Outcome.NOT_APPLIED) from None
        except OSError as error:
            why = f"{member} cannot be reached: {str(error) or 'no response'}"
            raise Unavailable(why, outcome=Outcome.NOT_APPLIED) from error
        return connection

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()
