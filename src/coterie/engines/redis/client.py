"""The pipelined connection that runs all operations, and helpers for opening other connections to Redis."""

import asyncio
import logging
import math
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from redis.asyncio.connection import Connection, SSLConnection
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import NoScriptError, RedisError, ResponseError

from coterie._core.concurrency.background import Background, backoff_s
from coterie._core.concurrency.forks import keep_transport_from_children
from coterie._core.engines.common.shared import engine_closed
from coterie.engines.api import Entropy
from coterie.errors import CoterieError, Outcome, Overloaded, Unavailable

from .config import RedisConfig
from .refusals import connection_error, demoted, refusal
from .scripts import Script

_log = logging.getLogger("coterie.redis")

Word = bytes | str | int
"""The name or an argument of a Redis command."""
Inspect = Callable[[Connection], Awaitable[None]]


async def connect(config: RedisConfig, inspect: Inspect) -> Connection:
    """Return a connection that is logged in, and whose server `inspect` has accepted.

    Raises:
        PermissionDenied: the server does not know the user, or not with this password.
        Unavailable: the server cannot be reached.
    """
    options: dict[str, Any] = {
        "host": config.host,
        "port": config.port,
        "db": config.database,
        "username": config.user or None,
        "password": config.password or None,
        "socket_connect_timeout": config.connect_timeout_s,
        # An idle connection has nothing to read. `RedisClient` applies a timeout to each operation instead.
        "socket_timeout": None,
        "retry": Retry(NoBackoff(), 0),
        "protocol": 2,
        "client_name": "coterie",
    }
    if config.tls:
        options |= {"ssl_ca_certs": config.ca_file or None, "ssl_check_hostname": True}
        options |= {"ssl_certfile": config.cert_file or None, "ssl_keyfile": config.key_file or None}
    connection_class = SSLConnection if config.tls else Connection
    connection: Connection = connection_class(**options)
    try:
        if isinstance(connection, SSLConnection):  # redis-py has an option for this only since version 7.
            connection.ssl_context.get().verify_flags |= ssl.VERIFY_X509_STRICT
        async with asyncio.timeout(config.connect_timeout_s):
            await connection.connect()  # type: ignore[no-untyped-call]
            writer: Any = connection._writer
            keep_transport_from_children(writer.transport)
            await inspect(connection)
    except (RedisError, OSError, TimeoutError) as error:
        await disconnect(connection)
        raise connection_error(error, config.server_name) from error
    except BaseException:
        await disconnect(connection)
        raise
    return connection


async def disconnect(connection: Connection) -> None:
    """Close the connection, whatever state it is in."""
    with suppress(RedisError, OSError, TimeoutError):
        await connection.disconnect(nowait=True)


async def execute(connection: Connection, *command: Word) -> Any:
    """Send a command and return its answer, on a connection that only one task uses."""
    await connection.send_command(*command, check_health=False)
    return await connection.read_response(disable_decoding=True, timeout=math.inf)


@dataclass(slots=True, eq=False)
class _Call:
    command: tuple[Word, ...]
    answer: asyncio.Future[Any]
    since: float


class RedisClient:
    """Runs Lua scripts on one connection, and reconnects when the connection is lost.

    Commands are pipelined, and those of one event loop iteration are written together. No command is sent
    twice: one that is unanswered when the connection is lost fails with an unknown outcome.
    """

    def __init__(self, config: RedisConfig, inspect: Inspect, entropy: Entropy) -> None:
        self.reconnects: int = 0
        self._config = config
        self._prefix = config.key_prefix
        self._inspect = inspect
        self._loop = asyncio.get_running_loop()
        self._unsent: deque[_Call] = deque()
        self._sent: deque[_Call] = deque()
        self._to_send = asyncio.Event()
        self._background = Background(entropy.random)
        self._first_connection: Connection | None = None
        """The connection that `open` has made, until the background task takes it over."""
        self._reader: asyncio.Task[None] | None = None
        self._connect_error: CoterieError | None = None
        self._closed = False

    async def open(self) -> None:
        """Connect for the first time; raises as `connect` does."""
        self._first_connection = await connect(self._config, self._inspect)
        self._background.run("the connection to Redis", self._keep_connected)
        self._background.run("the time limit of operations on Redis", self._expire)

    async def close(self) -> None:
        """Close the connection. Operations in flight fail with `Unavailable`. Idempotent."""
        self._closed = True
        await self._background.stop()
        self._fail(self._unsent, Outcome.NOT_APPLIED)

    @property
    def waiting(self) -> int:
        """How many operations wait for their answers."""
        return len(self._unsent) + len(self._sent)

    async def run(self, script: Script, *arguments: Word) -> Any:
        """Run a script and return its answer.

        Raises `Unavailable` when there is none; its outcome says whether the server may have run the script.
        """
        try:
            return await self._call("EVALSHA", script.sha, 1, self._prefix, *arguments)
        except NoScriptError:
            pass  # The server does not know the script yet, so it ran nothing.
        except ResponseError as error:
            raise self._refused(error) from error
        try:
            return await self._call("EVAL", script.text, 1, self._prefix, *arguments)
        except ResponseError as error:
            raise self._refused(error) from error

    async def info(self, *sections: str) -> bytes:
        """Return sections of the server's `INFO`. Raises as `run` does."""
        try:
            return bytes(await self._call("INFO", *sections))
        except ResponseError as error:
            raise self._refused(error) from error

    def _refused(self, error: ResponseError) -> CoterieError:
        if demoted(error):
            self._drop_connection()  # The next one is made only when the server is a primary again.
        return refusal(error, self._config.server_name)

    def _call(self, *command: Word) -> asyncio.Future[Any]:
        if self._closed:
            raise engine_closed()
        if self.waiting >= self._config.max_waiting:
            raise Overloaded(f"too many pending requests to {self._config.server_name}: {self.waiting}")
        answer: asyncio.Future[Any] = self._loop.create_future()
        self._unsent.append(_Call(command, answer, self._loop.time()))
        self._to_send.set()
        return answer

    # The connection

    async def _keep_connected(self) -> None:
        while True:
            connection = self._first_connection
            self._first_connection = None
            if connection is None:
                connection = await self._reconnect()
            await self._serve(connection)

    async def _reconnect(self) -> Connection:
        config = self._config
        failures = 0
        while True:
            try:
                connection = await connect(config, self._inspect)
            except CoterieError as error:
                if self._connect_error is None:
                    _log.warning("cannot open a connection to %s: %s", config.server_name, error)
                self._connect_error = error
                wait_s = backoff_s(failures, first_s=config.reconnect_min_s, longest_s=config.reconnect_max_s)
                await asyncio.sleep(wait_s)
                failures += 1
            else:
                self._connect_error = None
                self.reconnects += 1
                return connection

    async def _serve(self, connection: Connection) -> None:
        """Send and receive until the connection ends."""
        self._reader = asyncio.create_task(self._read(connection), name="coterie-redis-reader")
        writer = asyncio.create_task(self._write(connection), name="coterie-redis-writer")
        try:
            await asyncio.wait([self._reader, writer], return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._reader.cancel()
            writer.cancel()
            results = await asyncio.gather(self._reader, writer, return_exceptions=True)
            await disconnect(connection)
            errors = [result for result in results if isinstance(result, Exception)]
            if errors and not self._closed:
                _log.warning("the connection to %s was lost: %s", self._config.server_name, errors[0])
            self._fail(self._sent, Outcome.UNKNOWN)

    def _drop_connection(self) -> None:
        if self._reader is not None:
            self._reader.cancel()

    async def _write(self, connection: Connection) -> None:
        while True:
            await self._to_send.wait()
            self._to_send.clear()
            calls = [call for call in self._unsent if not call.answer.done()]
            self._unsent.clear()
            self._sent += calls
            commands = connection.pack_commands([call.command for call in calls])
            await connection.send_packed_command(commands, check_health=False)

    async def _read(self, connection: Connection) -> None:
        while True:
            result: object
            try:
                result = await connection.read_response(disable_decoding=True, timeout=math.inf)
            except ResponseError as error:
                result = error
            answer = self._sent.popleft().answer
            if answer.done():
                continue
            if isinstance(result, ResponseError):
                answer.set_exception(result)
            else:
                answer.set_result(result)

    async def _expire(self) -> None:
        """Keep failing the operations that have waited for longer than `operation_timeout_s`."""
        limit_s = self._config.operation_timeout_s
        while True:
            await asyncio.sleep(limit_s / 10)
            too_old = self._loop.time() - limit_s
            if self._sent and self._sent[0].since < too_old:
                # Answers come in order, so this connection brings no later ones either.
                self._drop_connection()
            late: deque[_Call] = deque()
            while self._unsent and self._unsent[0].since < too_old:
                late.append(self._unsent.popleft())
            self._fail(late, Outcome.NOT_APPLIED)

    def _fail(self, calls: deque[_Call], outcome: Outcome) -> None:
        while calls:
            answer = calls.popleft().answer
            if not answer.done():
                answer.set_exception(self._unavailable(outcome))

    def _unavailable(self, outcome: Outcome) -> Unavailable:
        if self._closed:
            return engine_closed(outcome)
        why = f": {self._connect_error.message}" if self._connect_error is not None else ""
        return Unavailable(f"{self._config.server_name} did not respond{why}", outcome=outcome)
