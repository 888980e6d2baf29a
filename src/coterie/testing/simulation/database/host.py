"""The host `db`: it speaks PostgreSQL's protocol to the universe, and lets a real server do the work.

One backend runs at a time. One that waits for a lock is stopped with SIGSTOP, so that it does not race with
others when it gets the lock; its session continues it. Deadlocks and timeouts take virtual time.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
from contextlib import suppress
from typing import NoReturn

from ..errors import Refused, os_error
from ..program.aim import Aim
from ..program.writes import Writes
from ..world import World
from .backend import ServerProcess
from .dialect import with_own_timeouts
from .locks import LockWaits
from .messages import read_greeting
from .server import PostgresServer
from .session import SimulatedSession, Surroundings

__all__ = ["ADDRESS", "HOST", "URL", "SimulatedDatabase"]

HOST = "db"
ADDRESS = (HOST, 5432)
URL = f"postgresql://postgres@{HOST}/postgres"
_KEEPALIVE_S = 10.0
"""How often the server looks for clients whose machine has gone. Until then they keep their locks."""


class SimulatedDatabase:
    """The database of one universe. Whatever its clients call it, there is only one."""

    def __init__(self, world: World, server: PostgresServer, aim: Aim, writes: Writes) -> None:
        self.world = world
        self.server = server
        self.places: dict[object, str] = {}
        """The program's line that last sent, by the address of a socket; or last connected, by a host's."""
        self._around = Surroundings(world, aim, writes, LockWaits(server.monitor), listeners=[])
        self._sessions: dict[int, SimulatedSession] = {}
        self._numbers = itertools.count(1)
        self._spare: dict[object, list[ServerProcess]] = {}
        """By their parameters. Django connects for each request, and a new backend is slow to start."""
        self._name = b""
        self._roles = server.monitor.ask("SELECT rolname FROM pg_roles WHERE rolcanlogin")

    @property
    def changes(self) -> int:
        """A number that rises whenever a transaction ends that has written."""
        (snapshot,) = self.server.monitor.ask("SELECT txid_current_snapshot()")
        _, next_id, running = snapshot.split(":")
        return int(next_id) - len(running.replace(",", " ").split())

    def cancel(self, number: int) -> None:
        """Cancel the statement of the session whose client knows it by this process id."""
        if number in self._sessions:
            self._sessions[number].cancel()

    def close(self) -> None:
        """Resume the stopped backends, and end the server."""
        self._around.locks.release()
        self.server.end()

    async def main(self) -> NoReturn:
        """The main coroutine of its host."""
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
            self.world.loop.refusals.append(Refused(f"the simulated database has failed: {error!r}"))
        writer.close()

    async def _hold_session(
        self, given: dict[bytes, bytes], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        parameters, peer = self._parameters(given), writer.get_extra_info("peername")
        spare = self._spare.setdefault(tuple(parameters.items()), [])
        backend = spare.pop() if spare else ServerProcess(self.server.folder, parameters)
        session = SimulatedSession(
            self._around, backend, writer, next(self._numbers), lambda: self.places.get(peer, "")
        )
        self._sessions[session.number] = session
        try:
            await session.serve(reader)
        finally:
            del self._sessions[session.number]
            if backend.is_open and backend.is_ready:
                if backend.status != b"I":
                    backend.ask("ROLLBACK")
                backend.ask("DISCARD ALL")
                backend.take()
                spare.append(backend)
            else:
                backend.close()
            self._around.locks.pass_on()

    def _parameters(self, given: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Return a client's parameters as the server is to get them. Unknown users are the superuser."""
        name = given.pop(b"database", b"postgres")
        if name != b"postgres":
            if self._name not in {b"", name}:
                hint = f"there is only one, {self._name.decode()!r}: use schemas"
                raise Refused(f"the second database {name.decode()!r}", hint=hint)
            self._name = name
        if given.get(b"user", b"").decode() not in self._roles:
            given.pop(b"user", None)
        return with_own_timeouts(given)
