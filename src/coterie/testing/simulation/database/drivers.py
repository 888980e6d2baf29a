"""Redirects asyncpg, psycopg and psycopg2 to the simulated host `db`, whatever address they are given."""

import math
import os
import select
import time
from collections.abc import Awaitable, Callable, Collection, Generator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Any

lazy from psycopg.pq.abc import PGconn

from ..errors import own_place, refuse
from ..host.environment import Environment
from ..host.patches import Patches, current_environment, refused
from ..host.seal import bridging
from ..loop.threads import running_thread
from ..network.sockets import SimulatedSocket
from .bridge import Bridge
from .host import ADDRESS, SimulatedDatabase

DRIVERS = ("asyncpg", "psycopg", "psycopg2")
_CONNECTING = {
    "aiomysql.connection": "Connection._connect",
    "asyncmy": "connect",
    "asyncpg.connect_utils": "_connect_addr",
    "mysql.connector": "connect",
    "pg8000.core": "CoreConnection.__init__",
    "psycopg.connection": "conninfo_attempts",
    "psycopg.connection_async": "conninfo_attempts_async",
    "psycopg2": "_connect",
    "pymysql.connections": "Connection.connect",
}
"""The function that opens a connection in each known driver. The network sandbox stops unknown drivers."""
_KEPT = ("dbname", "user", "options", "application_name", "client_encoding")
"""The libpq parameters that are kept when a connection is redirected. Addresses and passwords are dropped."""
_SWEEP_S = 0.1


class Drivers:
    """Patches the PostgreSQL drivers to use the simulated database, until `patches` is closed."""

    def __init__(self, database: SimulatedDatabase, patches: Patches) -> None:
        self._database = database
        self._patches = patches
        self._bridges: list[Bridge] = []
        for name, adapt in zip(DRIVERS, (self._asyncpg, self._psycopg, self._psycopg2), strict=True):
            patches.when_imported(name, adapt)
        patches.simulate(os, {"dup": _duplicate})

    def _record_location(self, sock: SimulatedSocket) -> None:
        self._database.places[sock.getsockname()] = own_place()

    def _asyncpg(self, asyncpg: ModuleType) -> None:
        async def connect(
            here: Environment, original: Callable[..., Awaitable[Any]], *, params: Any, **options: object
        ) -> object:
            self._database.places[here.stack.address] = own_place()
            plain = params._replace(ssl=None, sslmode=type(params.sslmode).disable, password=None)
            connection = await original(**options | {"addr": ADDRESS, "params": plain})
            sock = here.descriptors.open[connection._transport.get_extra_info("socket").fileno()]
            send = sock.send

            def noting(*args: Any) -> int:
                self._record_location(sock)
                return send(*args)

            vars(sock)["send"] = noting
            return connection

        self._patches.simulate(asyncpg.connect_utils, {"_connect_addr": connect})

    def _psycopg(self, psycopg: ModuleType) -> None:
        waiting = psycopg.waiting
        simulate = self._patches.simulate

        def start(conninfo: str) -> PGconn:
            rerouted = self._rerouted(psycopg.conninfo.conninfo_to_dict(conninfo))
            with bridging():
                pgconn: PGconn = psycopg.pq.PGconn.connect_start(
                    psycopg.conninfo.make_conninfo(**rerouted).encode()
                )
            self._bridge(pgconn.socket)
            return pgconn

        def attempts(_here: Environment, _original: object, given: object) -> list[object]:
            _check_thread("psycopg")
            return [given]

        async def attempts_async(_here: Environment, _original: object, given: object) -> list[object]:
            return [given]

        def connect(_here: Environment, _original: object, *args: object, **options: object) -> None:
            with self._hiding_data_directory():
                waiting.wait_connect_gen(*args, **options)

        async def connect_async(
            _here: Environment, original: Callable[..., Awaitable[object]], *args: object, **options: object
        ) -> None:
            with self._hiding_data_directory():
                await original(*args, **options)

        def wait(_here: Environment, _original: object, *args: object, **options: object) -> object:
            _check_thread("psycopg")
            return waiting.wait_select(*args, **options)

        def cancel(_here: Environment, _original: object, connection: Any, **_: object) -> None:
            if not connection.closed:
                self._database.cancel(connection.pgconn.backend_pid)

        async def cancel_async(*args: Any, **options: Any) -> None:
            cancel(*args, **options)

        def connect_in_steps(
            _here: Environment, _original: object, conninfo: str, timeout: float = 0
        ) -> Generator[tuple[int, int], int, PGconn]:
            with self._hiding_data_directory():
                return (yield from _polled(psycopg, start(conninfo), timeout or math.inf))

        starting = {"connect_start": lambda _here, _original, conninfo: start(conninfo)}
        simulate(psycopg.generators, starting | {"connect": connect_in_steps})
        simulate(psycopg.connection, {"conninfo_attempts": attempts})
        simulate(psycopg.connection_async, {"conninfo_attempts_async": attempts_async})
        simulate(waiting, {"wait": wait})
        simulate(waiting, {"wait_connect": connect})
        simulate(waiting, {"wait_connect_async": connect_async})
        simulate(psycopg.BaseConnection, {"cancel": cancel})
        simulate(psycopg.Connection, {"cancel_safe": cancel})
        simulate(psycopg.AsyncConnection, {"cancel_safe": cancel_async})

    def _psycopg2(self, psycopg2: ModuleType) -> None:
        extensions = psycopg2.extensions
        starting = ExitStack()

        def cancel(connection: Any) -> None:
            self._database.cancel(connection.get_backend_pid())

        def connect(
            _here: Environment,
            original: Callable[..., object],
            dsn: str,
            connection_factory: Any,
            **more: object,
        ) -> object:
            _check_thread("psycopg2")
            if any(more.values()):
                raise refuse("an asynchronous connection of psycopg2", "use psycopg or asyncpg")
            made = connection_factory or extensions.connection
            if isinstance(made, type):
                made = type(made.__name__, (made,), {"cancel": cancel})
            with self._hiding_data_directory(), ExitStack() as own:
                own.enter_context(bridging())
                starting.push(own)  # The bridging ends with the first wait.
                return original(extensions.make_dsn(**self._rerouted(extensions.parse_dsn(dsn))), made)

        def wait(connection: Any) -> None:
            _check_thread("psycopg2")
            if connection.status == extensions.STATUS_SETUP:
                starting.close()
                self._bridge(connection.fileno())
            while (state := connection.poll()) != extensions.POLL_OK:
                select.select([connection], [connection] if state == extensions.POLL_WRITE else [], [])

        self._patches.simulate(psycopg2, {"_connect": connect})
        self._patches.on_close(extensions.set_wait_callback, extensions.get_wait_callback())
        extensions.set_wait_callback(wait)

    def _rerouted(self, given: dict[str, object]) -> dict[str, object]:
        """Point libpq at the real server's Unix socket, to create the socket that a `Bridge` replaces."""
        kept = {name: value for name, value in given.items() if name in _KEPT}
        plain = dict.fromkeys(("sslmode", "gssencmode", "channel_binding"), "disable")
        return kept | plain | {"host": str(self._database.server.folder), "hostaddr": "", "port": 5432}

    @contextmanager
    def _hiding_data_directory(self) -> Generator[None]:
        """Remove the server's data directory from error messages, because it differs from run to run."""
        try:
            yield
        except Exception as error:
            folder = str(self._database.server.folder)
            error.args = tuple(
                each.replace(folder, "") if isinstance(each, str) else each for each in error.args
            )
            raise

    def _bridge(self, descriptor: int) -> None:
        here = current_environment()
        assert here is not None  # noqa: S101 - only simulated code gets here
        self._database.places[here.stack.address] = own_place()
        if not self._bridges:
            self._database.world.later(_SWEEP_S, self._sweep)
        self._bridges.append(Bridge(here, descriptor, ADDRESS, self._record_location))

    def _sweep(self) -> None:
        """Poll for connections that libpq has closed, because closing triggers no callback."""
        for bridge in self._bridges:
            bridge.pump()
        self._bridges = [each for each in self._bridges if each.fileno() != -1]
        if self._bridges:
            self._database.world.later(_SWEEP_S, self._sweep)


def refuse_others(patches: Patches, adapted: Collection[str]) -> None:
    """Make connecting raise `Refused` in all known database drivers except the `adapted` ones."""
    hint = f"the simulator knows sqlite3, and {', '.join(DRIVERS)} if the program imports them at its top"

    def adapt(module: ModuleType) -> None:
        *owner, name = _CONNECTING[module.__name__].split(".")
        answer = refused(f"a connection by {module.__name__.partition('.')[0]}", hint)
        patches.simulate(getattr(module, *owner) if owner else module, {name: answer})

    for module in _CONNECTING:
        if module.partition(".")[0] not in adapted:
            patches.when_imported(module, adapt)


def _polled(psycopg: ModuleType, pgconn: PGconn, timeout_s: float) -> Generator[tuple[int, int], int, PGconn]:
    """Complete a connection for the versions of psycopg that begin and complete it in one function."""
    states = psycopg.pq.PollingStatus
    end_s = time.monotonic() + timeout_s
    while (state := pgconn.connect_poll()) != states.OK:
        if state == states.FAILED:
            raise psycopg.OperationalError(f"connection failed: {pgconn.error_message.decode()}")
        while not (yield pgconn.socket, psycopg.waiting.Wait["R" if state == states.READING else "W"]):
            if time.monotonic() > end_s:
                raise psycopg.errors.ConnectionTimeout("connection timeout expired")
    pgconn.nonblocking = 1
    return pgconn


def _duplicate(here: Environment, original: Callable[[int], int], descriptor: int) -> int:
    """Replace `os.dup`, so that a duplicate of libpq's descriptor refers to the same `Bridge`."""
    copy: int = original(descriptor)
    bridge = here.descriptors.open.get(descriptor)
    if isinstance(bridge, Bridge):
        bridge.alias(copy)
    return copy


def _check_thread(driver: str) -> None:
    if running_thread() is None:
        hint = "it would stop every host: use a plain `def`, asyncio.to_thread, or an asynchronous driver"
        raise refuse(f"waiting for {driver} on the event loop", hint)
