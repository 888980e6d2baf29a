"""One simulated database connection, which forwards requests and applies their timeouts and faults."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import NamedTuple

from coterie._core.concurrency.background import wait_at_most

from ..errors import Refused
from ..program.aim import Aim, Hit
from ..program.writes import Writes
from ..world import World
from .backend import ServerProcess
from .dialect import TIMEOUTS, Statement, seconds, statement_of
from .locks import LockWaits
from .messages import PostgresMessage, bound, error, read_request

__all__ = ["SimulatedSession", "Surroundings"]

_LOST, _LATE = "loses the answer to its commit", "has its commit held up"
_KILLED_BEFORE, _KILLED_AFTER = "is killed before its commit", "is killed after its commit"
_IDLE = ("idle_session_timeout", "57P05", "idle-session")
_IDLE_IN_TRANSACTION = ("idle_in_transaction_session_timeout", "25P03", "idle-in-transaction")
_ORDINARY = frozenset({"SELECT", "INSERT", "UPDATE", "DELETE", "BEGIN", "SAVEPOINT", "RELEASE"})
"""These change no timeout, unless they name one."""


class Surroundings(NamedTuple):
    """What all sessions of a universe share."""

    world: World
    aim: Aim
    writes: Writes
    locks: LockWaits
    listeners: list[SimulatedSession]


class SimulatedSession:
    """`number` is the process id that its client is told, and `place` returns the line that has sent last."""

    def __init__(
        self,
        around: Surroundings,
        backend: ServerProcess,
        writer: asyncio.StreamWriter,
        number: int,
        place: Callable[[], str],
    ) -> None:
        self.number = number
        self._around = around
        self._backend = backend
        self._writer = writer
        self._place = place
        self._host = around.world.network.name_of(writer.get_extra_info("peername")[0])
        self._prepared: dict[bytes, Statement] = {}
        self._timeouts: dict[str, float] = {}
        """The timeouts that are set, in seconds."""
        self._sets_timeouts = False
        self._began_s = 0.0
        self._tables: set[str] = set()
        self._written: set[str] = set()
        """The tables of the open transaction."""
        self._wake = asyncio.Event()
        self._is_cancelled = False

    async def serve(self, reader: asyncio.StreamReader) -> None:
        """Answer requests until the connection ends."""
        backend, key = self._backend, PostgresMessage(b"K", self.number.to_bytes(4) + bytes(4))
        self._reply([key if each.kind == b"K" else each for each in backend.greeting])
        if not backend.is_ready:  # The server has not let it in.
            return
        backend.ask(f"SELECT setseed({self._around.world.tape.stream('sql/random').uniform(0, 1)})")
        self._read_timeouts()
        try:
            while backend.is_open and (request := await self._next(reader)) and await self._answer(request):
                pass
        finally:
            self._note("ROLLBACK, since the connection has ended", self._written)
            if self in self._around.listeners:
                self._around.listeners.remove(self)

    def cancel(self) -> None:
        """Let its statement fail, if one waits."""
        self._is_cancelled = True
        self._wake.set()

    def notify(self) -> None:
        """Pass notifications on now. They would otherwise arrive at a moment of real time."""
        if self._backend.is_ready and self._backend.status == b"I":
            self._reply([each for each in self._backend.exchange(PostgresMessage(b"S")) if each.kind == b"A"])

    async def _next(self, reader: asyncio.StreamReader) -> list[PostgresMessage]:
        """Return the next request, or nothing if the client says goodbye or has been idle for too long."""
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

    async def _answer(self, given: list[PostgresMessage]) -> bool:
        """Carry a request out. Return False if its answer is lost."""
        around, backend, place = self._around, self._backend, self._place()
        request, statements = self._understand(given)
        hit = self._aim([statement for statement, _ in statements])
        action = hit and hit.action
        if hit and action == _KILLED_BEFORE:
            around.aim.kill(self._host, hit)
            return False
        if statements:
            await asyncio.sleep(hit.lasts_s if hit and action == _LATE else self._latency_s())
        answers = await self._run(request)
        failure = next((each.field(b"M") for each in answers if each.kind == b"E"), "")
        if failure.startswith(("extension ", "could not open extension")) and "exist" not in failure:
            hint = "install it, or set COTERIE_LAB_POSTGRES to the path of a postgres that has it"
            raise Refused(f"what needs a missing extension ({failure})", hint=hint)
        for statement, values in statements:
            text = f"{statement.text}{f' with {values}' if values else ''}{f': {failure}' if failure else ''}"
            self._note(text, set(statement.tables) or self._written, place)
        may_set = any(
            each.verb not in _ORDINARY or "timeout" in each.text + more for each, more in statements
        )
        if self._sets_timeouts and may_set and backend.is_ready and backend.status != b"E":
            self._read_timeouts()
        if hit and action == _KILLED_AFTER:
            around.aim.kill(self._host, hit)
        if action not in {_LOST, _KILLED_AFTER}:
            self._reply(answers + backend.take())
        if backend.is_ready and backend.status == b"I":
            self._tables, self._written = set(), set()
            for listener in around.listeners:
                listener.notify()
        return action not in {_LOST, _KILLED_AFTER}

    def _understand(
        self, given: list[PostgresMessage]
    ) -> tuple[list[PostgresMessage], list[tuple[Statement, str]]]:
        """Return a request as the server is to get it, and the statements that it runs, with their values."""
        request: list[PostgresMessage] = []
        statements: list[tuple[Statement, str]] = []
        for kind, body in given:
            message = PostgresMessage(kind, body)
            if kind == b"Q":
                statements.append((statement := statement_of(body[:-1]), ""))
                message = PostgresMessage(kind, statement.rewritten + b"\0")
            elif kind == b"P":
                name, sql, types = body.split(b"\0", 2)
                statement = self._prepared[name] = statement_of(sql)
                message = PostgresMessage(kind, b"\0".join((name, statement.rewritten, types)))
            elif kind == b"B" and (found := bound(message))[0] in self._prepared:
                statements.append((self._prepared[found[0]], ", ".join(found[1])))
            self._sets_timeouts |= b"timeout" in body.lower()
            request.append(message)
        for statement, _ in statements:
            if statement.refused:
                hint = "it would differ from run to run, or use the files of the real machine"
                raise Refused(f"{statement.refused[0]} in SQL", hint=hint)
            if statement.verb == "LISTEN" and self not in self._around.listeners:
                self._around.listeners.append(self)
            self._timeouts |= {name: value for name, value in statement.timeouts.items() if value}
            self._written |= statement.written
        return request, statements

    def _aim(self, statements: list[Statement]) -> Hit | None:
        """Return the fault that hits a request, if that commits a change."""
        verbs, aim = {each.verb for each in statements}, self._around.aim
        is_alone = self._backend.status == b"I" and verbs and not verbs & {"BEGIN", "START"}
        if not self._written or not (is_alone or verbs & {"COMMIT", "END"}):
            return None
        actions = (_LOST, _LATE, *((_KILLED_AFTER, _KILLED_BEFORE) if aim.can_kill(self._host) else ()))
        return aim.draw(self._host, f"SQL on {', '.join(sorted(self._written))}", actions, brief=(_LOST,))

    def _latency_s(self) -> float:
        """Return how long the server takes. Now and then it is slow, so that transactions overlap."""
        stream = self._around.world.tape.stream(f"sql/latency/{self._host}")
        return stream.spread(0.005, 0.3, calm=0.005) if stream.chance(0.1) else 0.0002

    async def _run(self, request: list[PostgresMessage]) -> list[PostgresMessage]:
        """Return the server's answers. Virtual time passes while it waits for locks, or sleeps."""
        backend, locks, now = self._backend, self._around.locks, asyncio.get_running_loop().time
        began_s, end_s = time.time(), now() + self._timeouts.get("statement_timeout", math.inf)
        if backend.is_ready and backend.status == b"I":
            self._began_s = began_s
        self._is_cancelled = False
        backend.set_clock(self._began_s, began_s, began_s)
        backend.send(request)
        while not locks.drive(backend):
            until_s = backend.sleeps_until
            wait_s = (
                self._timeouts.get("lock_timeout", math.inf) if until_s is None else until_s - time.time()
            )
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
        locks.pass_on()
        return backend.take()

    def _read_timeouts(self) -> None:
        """Read the timeouts of the session with SHOW, which takes no snapshot."""
        values = self._backend.ask("".join(f"SHOW coterie.{name};" for name in TIMEOUTS))
        try:
            self._timeouts = {name: s for name, s in zip(TIMEOUTS, map(seconds, values), strict=True) if s}
        except ValueError as wrong:
            raise Refused(f"a timeout of {wrong}", hint="write a number with its unit, such as 2s") from None
        if "transaction_timeout" in self._timeouts:
            raise Refused("transaction_timeout", hint="use statement_timeout and the timeouts for idling")

    def _note(self, text: str, tables: set[str], place: str = "") -> None:
        if tables:
            self._around.writes.add(self._host, frozenset(tables), f"[{self.number}] {text}", place)

    def _reply(self, answers: list[PostgresMessage]) -> None:
        if answers and not self._writer.is_closing():
            self._writer.write(b"".join(map(bytes, answers)))
