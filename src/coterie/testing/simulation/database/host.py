"""The simulated host `db`: a proxy between the simulated network and a real PostgreSQL server.

One backend runs at a time. One that waits for a lock is stopped with SIGSTOP, so that it does not race with
others when it gets the lock; its session continues it. Deadlocks and timeouts take virtual time.
"""

import asyncio
import errno
import itertools
from collections.abc import Mapping
from contextlib import suppress
from typing import NoReturn

from ..errors import Refused, os_error
from ..program.faults.aimed import FaultInjector
from ..program.recording.writes import RecentWrites
from ..world import World
from .backend import ServerProcess
from .dialect import with_own_timeouts
from .locks import LockWaits
from .messages import read_greeting
from .server import PostgresServer, database_of
from .session import SessionContext, SimulatedSession

HOST = "db"
SETUP_HOST = "setup"
"""The host on which the first app creates its tables."""
ADDRESS = (HOST, 5432)
URL = f"postgresql://postgres@{HOST}/postgres"
_KEEPALIVE_S = 10.0
"""How often the server looks for clients whose machine has gone. Until then they keep their locks."""


class SimulatedDatabase:
    """The PostgreSQL proxy of one simulation. It serves each app a database, under any one name.

    `apps` has the name of the app for each host of a further app. All other hosts belong to the first app,
    which has the name "" here.
    """

    def __init__(
        self,
        world: World,
        server: PostgresServer,
        injector: FaultInjector,
        writes: RecentWrites,
        apps: Mapping[str, str],
    ) -> None:
        self.world = world
        self.server = server
        self.places: dict[object, str] = {}
        """The source location of the last send by socket address, and of the last connect by IP address."""
        self._context = SessionContext(world, injector, writes, LockWaits(server.monitor), listeners=[])
        self._sessions: dict[int, SimulatedSession] = {}
        self._numbers = itertools.count(1)
        self._idle_backends: dict[object, list[ServerProcess]] = {}
        """Idle backends by connection parameters. They are slow to start, and Django connects often."""
        self._apps = apps
        self.names: dict[str, bytes] = {}
        """The database name with which each app connects."""
        self._roles = server.monitor.run_sql("SELECT rolname FROM pg_roles WHERE rolcanlogin")

    @property
    def changes(self) -> int:
        """A counter that rises whenever a writing transaction ends."""
        (snapshot,) = self.server.monitor.run_sql("SELECT txid_current_snapshot()")
        _, next_id, running = snapshot.split(":")
        return int(next_id) - len(running.replace(",", " ").split())

    def cancel(self, number: int) -> None:
        """Cancel the current statement of the session with the simulated process id `number`."""
        if number in self._sessions:
            self._sessions[number].cancel()

    def close(self) -> None:
        """Resume the stopped backends, and end the server."""
        self._context.locks.release()
        self.server.end()

    async def main(self) -> NoReturn:
        """Accept connections, and periodically drop those whose client is gone, like TCP keepalive."""
        await asyncio.start_server(self._serve, port=ADDRESS[1], backlog=1000)
        while True:
            await asyncio.sleep(_KEEPALIVE_S)
            for endpoint in [*self.world.host(HOST).stack.endpoints]:
                if endpoint.peer.closed or endpoint.peer.error:
                    endpoint.fail(os_error(errno.ETIMEDOUT))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError, asyncio.IncompleteReadError):
                greeting = await read_greeting(reader, writer)
                if greeting.cancels:
                    self.cancel(greeting.cancels)
                else:
                    await self._hold_session(greeting.parameters, reader, writer)
        except Refused as error:
            peer = writer.get_extra_info("peername")
            place = self.places.get(peer) or self.places.get(peer[0]) or "an unknown place"
            refusal = Refused(f"{error.message} cannot be simulated, at {place}", hint=error.hint)
            self.world.loop.refusals.append(refusal)
        except Exception as error:  # noqa: BLE001 - it must not pass for a lost connection
            self.world.loop.refusals.append(Refused(f"the simulated database failed: {error!r}"))
        writer.close()

    async def _hold_session(
        self, given: dict[bytes, bytes], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        peer = writer.get_extra_info("peername")
        parameters = self._parameters(given, self.world.network.name_of(peer[0]))
        spare = self._idle_backends.setdefault(tuple(parameters.items()), [])
        backend = spare.pop() if spare else ServerProcess(self.server.folder, parameters)
        session = SimulatedSession(
            self._context, backend, writer, next(self._numbers), lambda: self.places.get(peer, "")
        )
        self._sessions[session.number] = session
        try:
            await session.serve(reader)
        finally:
            del self._sessions[session.number]
            if backend.is_open and backend.is_ready:
                if backend.status != b"I":
                    backend.run_sql("ROLLBACK")
                backend.run_sql("DISCARD ALL")
                backend.take()
                spare.append(backend)
            else:
                backend.close()
            self._context.locks.wake_unblocked()

    def _app_of(self, host: str, name: bytes) -> str:
        """Return the app whose database a host means by `name`. A promise may read those of all apps."""
        app = self._apps.get(host, "")
        if name == b"postgres" or self.names.get(app) == name:
            return app
        owners = [other for other, its_name in self.names.items() if its_name == name]
        if owners and not app and host != SETUP_HOST:
            return owners[0]
        if app in self.names:
            hint = f"each app has only one, and this one has {self.names[app].decode()!r}: use schemas"
            raise Refused(f"the second database {name.decode()!r}", hint=hint)
        self.names[app] = name
        return app

    def _parameters(self, given: dict[bytes, bytes], host: str) -> dict[bytes, bytes]:
        """Rewrite a client's startup parameters for the real server. Unknown users become the superuser."""
        app = self._app_of(host, given.pop(b"database", b"postgres"))
        given[b"database"] = database_of(app).encode()
        if given.get(b"user", b"").decode() not in self._roles:
            given.pop(b"user", None)
        return with_own_timeouts(given)
