"""One simulated database connection, which forwards requests and applies their timeouts and faults."""

import asyncio
import math
import time
from collections.abc import Callable
from typing import NamedTuple

from coterie._core.concurrency.background import wait_at_most

from ..errors import Refused
from ..program.faults.aimed import AimedFault, FaultInjector
from ..program.recording.writes import RecentWrites
from ..world import World
from .backend import ServerProcess
from .dialect import TIMEOUTS, Statement, seconds, statement_of
from .locks import LockWaits
from .messages import PostgresMessage, error, parse_bind, read_request

_LOST = "loses the answer to its commit"
_LATE = "has its commit held up"
_KILLED_BEFORE = "is killed before its commit"
_KILLED_AFTER = "is killed after its commit"
_IDLE = ("idle_session_timeout", "57P05", "idle-session")
_IDLE_IN_TRANSACTION = ("idle_in_transaction_session_timeout", "25P03", "idle-in-transaction")
_ORDINARY = frozenset({"SELECT", "INSERT", "UPDATE", "DELETE", "BEGIN", "SAVEPOINT", "RELEASE"})
"""The SQL commands that cannot change a timeout setting, unless their text or values mention one."""


class SessionContext(NamedTuple):
    """The state that all database sessions of one simulation share."""

    world: World
    injector: FaultInjector
    writes: RecentWrites
    locks: LockWaits
    listeners: list[SimulatedSession]


class SimulatedSession:
    """Relays one client's connection to a PostgreSQL backend.

    `number` is the simulated process id. `place` returns the source location of the client's last request.
    """

    def __init__(
        self,
        context: SessionContext,
        backend: ServerProcess,
        writer: asyncio.StreamWriter,
        number: int,
        place: Callable[[], str],
    ) -> None:
        self.number = number
        self._context = context
        self._backend = backend
        self._writer = writer
        self._place = place
        self._host = context.world.network.name_of(writer.get_extra_info("peername")[0])
        self._prepared: dict[bytes, Statement] = {}
        self._timeouts: dict[str, float] = {}
        """The timeouts that are set, in seconds."""
        self._sets_timeouts = False
        self._began_s = 0.0
        self._written: set[str] = set()
        """The tables that the open transaction has written to."""
        self._wake = asyncio.Event()
        self._is_cancelled = False

    async def serve(self, reader: asyncio.StreamReader) -> None:
        """Answer requests until the connection ends."""
        backend = self._backend
        key = PostgresMessage(b"K", self.number.to_bytes(4) + bytes(4))
        self._reply([key if each.kind == b"K" else each for each in backend.greeting])
        if not backend.is_ready:  # The server has rejected the connection.
            return
        backend.run_sql(f"SELECT setseed({self._context.world.tape._stream('sql/random').uniform(0, 1)})")
        self._read_timeouts()
        try:
            while backend.is_open:
                request = await self._next(reader)
                if not request:
                    break
                if not await self._execute(request):
                    break
        finally:
            self._record_statement("ROLLBACK, since the connection has ended", self._written)
            if self in self._context.listeners:
                self._context.listeners.remove(self)

    def cancel(self) -> None:
        """Cancel this session's statement, if it is sleeping or waiting for a lock."""
        self._is_cancelled = True
        self._wake.set()

    def notify(self) -> None:
        """Forward pending NOTIFY messages now. Otherwise their arrival would depend on real time."""
        if self._backend.is_ready and self._backend.status == b"I":
            self._reply([each for each in self._backend.exchange(PostgresMessage(b"S")) if each.kind == b"A"])

    async def _next(self, reader: asyncio.StreamReader) -> list[PostgresMessage]:
        """Return the next request, or an empty list if the client terminates or is idle for too long."""
        name, state, words = _IDLE if self._backend.status == b"I" else _IDLE_IN_TRANSACTION
        idling = asyncio.timeout(self._timeouts.get(name))
        try:
            async with idling:
                request = await read_request(reader)
        except TimeoutError:
            if idling.expired():
                self._reply([error(state, f"terminating connection due to {words} timeout", "FATAL")])
            return []
        return [] if request[-1].kind == b"X" else request

    async def _execute(self, given: list[PostgresMessage]) -> bool:
        """Execute a request and send its response. Return False if an injected fault ends the connection."""
        context = self._context
        backend = self._backend
        place = self._place()
        request, statements = self._rewrite(given)
        fault = self._draw_fault([statement for statement, _ in statements])
        action = fault.action if fault else None
        if fault and action == _KILLED_BEFORE:
            context.injector.kill(self._host, fault)
            return False
        if statements:
            await asyncio.sleep(fault.lasts_s if fault and action == _LATE else self._latency_s())
        responses = await self._run(request)
        failure = next((each.field(b"M") for each in responses if each.kind == b"E"), "")
        if failure.startswith(("extension ", "could not open extension")) and "exist" not in failure:
            hint = "install it, or set COTERIE_LAB_POSTGRES to the path of a postgres that has it"
            raise Refused(f"a statement that needs a missing extension ({failure})", hint=hint)
        for statement, values in statements:
            text = statement.text
            if values:
                text += f" with {values}"
            if failure:
                text += f": {failure}"
            self._record_statement(text, set(statement.tables) or self._written, place)
        may_set = any(
            each.verb not in _ORDINARY or "timeout" in each.text + more for each, more in statements
        )
        if self._sets_timeouts and may_set and backend.is_ready and backend.status != b"E":
            self._read_timeouts()
        if fault and action == _KILLED_AFTER:
            context.injector.kill(self._host, fault)
        if action not in {_LOST, _KILLED_AFTER}:
            self._reply(responses + backend.take())
        if backend.is_ready and backend.status == b"I":
            self._written = set()
            for listener in context.listeners:
                listener.notify()
        return action not in {_LOST, _KILLED_AFTER}

    def _rewrite(
        self, given: list[PostgresMessage]
    ) -> tuple[list[PostgresMessage], list[tuple[Statement, str]]]:
        """Return the request rewritten for the server, and its statements with their parameter values."""
        request: list[PostgresMessage] = []
        statements: list[tuple[Statement, str]] = []
        for kind, body in given:
            message = PostgresMessage(kind, body)
            if kind == b"Q":
                statement = statement_of(body[:-1])
                statements.append((statement, ""))
                message = PostgresMessage(kind, statement.rewritten + b"\0")
            elif kind == b"P":
                name, sql, types = body.split(b"\0", 2)
                statement = self._prepared[name] = statement_of(sql)
                message = PostgresMessage(kind, b"\0".join((name, statement.rewritten, types)))
            elif kind == b"B":
                name, values = parse_bind(message)
                if name in self._prepared:
                    statements.append((self._prepared[name], ", ".join(values)))
            self._sets_timeouts |= b"timeout" in body.lower()
            request.append(message)
        for statement, _ in statements:
            if statement.refused:
                hint = "it would differ from run to run, or use the files of the real machine"
                raise Refused(f"{statement.refused[0]} in SQL", hint=hint)
            if statement.verb == "LISTEN" and self not in self._context.listeners:
                self._context.listeners.append(self)
            self._timeouts |= {name: value for name, value in statement.timeouts.items() if value}
            self._written |= statement.written
        return request, statements

    def _draw_fault(self, statements: list[Statement]) -> AimedFault | None:
        """Randomly pick a fault for a request that commits a write. Other requests get none."""
        verbs = {each.verb for each in statements}
        injector = self._context.injector
        is_autocommit = self._backend.status == b"I" and verbs and not verbs & {"BEGIN", "START"}
        if not self._written or not (is_autocommit or verbs & {"COMMIT", "END"}):
            return None
        actions = [_LOST, _LATE]
        if injector.can_kill(self._host):
            actions += [_KILLED_AFTER, _KILLED_BEFORE]
        return injector.draw(
            self._host, f"SQL on {', '.join(sorted(self._written))}", actions, brief=(_LOST,)
        )

    def _latency_s(self) -> float:
        """Draw the simulated duration of a statement. A few are slow, so that transactions overlap."""
        stream = self._context.world.tape._stream(f"sql/latency/{self._host}")
        return stream.spread(0.005, 0.3, calm=0.005) if stream.chance(0.1) else 0.0002

    async def _run(self, request: list[PostgresMessage]) -> list[PostgresMessage]:
        """Run a request on the backend and return its responses. Lock waits and sleeps take virtual time."""
        backend = self._backend
        locks = self._context.locks
        now = asyncio.get_running_loop().time
        began_s = time.time()
        end_s = now() + self._timeouts.get("statement_timeout", math.inf)
        if backend.is_ready and backend.status == b"I":
            self._began_s = began_s
        self._is_cancelled = False
        backend.set_clock(self._began_s, began_s, began_s)
        backend.send(request)
        while not locks.drive(backend):
            until_s = backend.sleeps_until
            if until_s is None:
                wait_s = self._timeouts.get("lock_timeout", math.inf)
            else:
                wait_s = until_s - time.time()
            left_s = end_s - now()
            self._wake.clear()
            with locks.waiting(backend, self._wake):
                await wait_at_most(self._wake, min(wait_s, left_s, 1e6))
            if self._is_cancelled or (not self._wake.is_set() and left_s <= wait_s):
                cause = "user request" if self._is_cancelled else "statement timeout"
                backend.interrupt(error("57014", f"canceling statement due to {cause}"))
            elif until_s is None and not self._wake.is_set():
                backend.interrupt(error("55P03", "canceling statement due to lock timeout"))
            else:
                backend.set_clock(self._began_s, began_s, max(time.time(), until_s or 0.0))
                backend.resume()
        locks.wake_unblocked()
        return backend.take()

    def _read_timeouts(self) -> None:
        """Read the timeouts of the session with SHOW, which takes no snapshot."""
        values = self._backend.run_sql("".join(f"SHOW coterie.{name};" for name in TIMEOUTS))
        try:
            self._timeouts = {name: s for name, s in zip(TIMEOUTS, map(seconds, values), strict=True) if s}
        except ValueError as wrong:
            raise Refused(f"a timeout of {wrong}", hint="write a number with its unit, such as 2s") from None
        if "transaction_timeout" in self._timeouts:
            raise Refused("transaction_timeout", hint="use statement_timeout and the timeouts for idling")

    def _record_statement(self, text: str, tables: set[str], place: str = "") -> None:
        if tables:
            self._context.writes.add(self._host, frozenset(tables), f"[{self.number}] {text}", place)

    def _reply(self, responses: list[PostgresMessage]) -> None:
        if responses and not self._writer.is_closing():
            self._writer.write(b"".join(map(bytes, responses)))
