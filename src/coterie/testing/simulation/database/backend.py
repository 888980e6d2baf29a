"""`ServerProcess`: a real connection to the server of a universe. No virtual time passes while it works."""

from __future__ import annotations

import posix
import signal
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ..errors import SimulationError
from ..host.seal import connect_own
from .dialect import SLEEPS
from .messages import PostgresMessage, query, startup

__all__ = ["PATIENCE_S", "SOCKET", "ServerProcess"]

SOCKET = ".s.PGSQL.5432"
PATIENCE_S = 120.0
"""How long the server may work on one request, in real time."""
_OWN = {b"user": b"postgres", b"database": b"postgres"}
_ENDS = {
    **dict.fromkeys((b"", b"S", b"c", b"f"), b"Z"),
    b"Q": b"ZG",
    b"P": b"1",
    b"B": b"2",
    b"C": b"3",
    b"D": b"Tn",
    b"E": b"CsI",
}
"""For each message that is answered, the answers that may be its last."""


class ServerProcess:
    """One process of the server whose data are in `folder`."""

    def __init__(self, folder: Path, parameters: dict[bytes, bytes] | None = None) -> None:
        self.pid: int = 0
        self.status: bytes = b"I"
        """`I` outside of a transaction, `T` within one, and `E` if that has failed."""
        self.is_ready: bool = False
        """Whether it is between two queries."""
        self.is_open: bool = True
        self.sleeps_until: float | None = None
        """The time of day for which `pg_sleep` waits."""
        self._socket = connect_own(str(folder / SOCKET))
        self._unsent = self._unread = b""
        self._awaited: deque[bytes] = deque()
        self._answers: list[PostgresMessage] = []
        self._is_skipping = False
        self._reason: PostgresMessage | None = None
        self.greeting: list[PostgresMessage] = self.exchange(startup(_OWN | (parameters or {})))
        self._clock = posix.open(folder / f"clock-{self.pid}", posix.O_WRONLY | posix.O_CREAT, 0o600)

    def set_clock(self, transaction_s: float, statement_s: float, now_s: float) -> None:
        """Say what time of day the functions of SQL return."""
        posix.pwrite(self._clock, b"%20.6f%20.6f%20.6f" % (transaction_s, statement_s, now_s), 0)

    def send(self, request: Sequence[PostgresMessage]) -> None:
        """Begin a request; `work` continues it."""
        self.is_ready = False
        self._unsent += b"".join(map(bytes, request))
        self._awaited += (each.kind for each in request if each.kind in _ENDS)

    def work(self, wait_s: float) -> bool:
        """Return True when all answers have come; False if the server is silent for `wait_s`, or sleeps."""
        self._socket.settimeout(wait_s)
        while self._awaited and self.is_open and self.sleeps_until is None:
            size = int.from_bytes(self._unread[1:5]) + 1
            if self._is_skipping and self._awaited[0] != b"S":
                self._awaited.popleft()
            elif len(self._unread) >= max(size, 5):
                answer, self._unread = (
                    PostgresMessage(self._unread[:1], self._unread[5:size]),
                    self._unread[size:],
                )
                self._note(answer)
            elif not self._transfer():
                return False
        return self.sleeps_until is None

    def _transfer(self) -> bool:
        """Send or receive some bytes. Return False if neither was possible in time."""
        if self._unsent:
            with suppress(TimeoutError, ConnectionError):
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
                return True
        try:
            data = self._socket.recv(1 << 16)
        except TimeoutError:
            return False
        except ConnectionError:
            data = b""
        self._unread += data
        self.is_open = bool(data)
        return True

    def _note(self, answer: PostgresMessage) -> None:
        kind, awaited = answer.kind, self._awaited[0]
        if kind == b"K":
            self.pid = int.from_bytes(answer.body[:4])
        elif kind == b"A":  # A notification names the real process that has sent it.
            answer = PostgresMessage(kind, bytes(4) + answer.body[4:])
        elif kind == b"Z":
            self.status, self.is_ready, self._is_skipping = answer.body, True, False
        elif kind == b"N" and answer.field(b"C") == SLEEPS:
            self.sleeps_until = float(answer.field(b"M"))
            return
        elif kind == b"E":
            answer = self._reason or answer
            self._is_skipping = awaited in {b"P", b"B", b"C", b"D", b"E"}  # As the server does, up to a Sync.
        self._answers.append(answer)
        if kind in _ENDS[awaited]:
            self._awaited.popleft()

    def take(self) -> list[PostgresMessage]:
        """Return the answers that have come, and forget them."""
        answers, self._answers = self._answers, []
        return answers

    def exchange(self, message: PostgresMessage) -> list[PostgresMessage]:
        """Return the answers to a message of the simulator's own, which waits for no lock."""
        before = self.take()
        self.send([message])
        if not self.work(PATIENCE_S):
            raise SimulationError(f"PostgreSQL has not answered within {PATIENCE_S:g} s")
        answers, self._answers = self._answers, before
        return answers

    def ask(self, sql: str) -> list[str]:
        """Run statements of the simulator's own, and return the first column of all their rows."""
        answers = self.exchange(query(sql))
        if failures := [each.field(b"M") for each in answers if each.kind == b"E"]:
            raise SimulationError(f"PostgreSQL has not taken a statement of the simulator: {failures[0]}")
        self._answers += (each for each in answers if each.kind == b"A")
        return [each.body[6:].decode() for each in answers if each.kind == b"D"]

    def stop(self) -> None:
        """Keep it from running when it gets the lock for which it waits."""
        posix.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        """Let it run again."""
        self.sleeps_until = None
        posix.kill(self.pid, signal.SIGCONT)

    def interrupt(self, reason: PostgresMessage) -> None:
        """Let the statement that waits fail with an error."""
        self._reason = reason
        posix.kill(self.pid, signal.SIGINT)
        self.resume()
        self.work(PATIENCE_S)
        self._reason = None

    def close(self) -> None:
        """Return when the process has ended, and so holds no lock. It must not be waiting."""
        self._socket.settimeout(PATIENCE_S)
        with suppress(OSError):
            self._socket.shutdown(1)
            while self._socket.recv(1 << 16):
                pass
        self._socket.close()
        posix.close(self._clock)
