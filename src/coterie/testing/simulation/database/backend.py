"""A blocking connection to a real PostgreSQL backend process. No virtual time passes while it works."""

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

SOCKET = ".s.PGSQL.5432"
SERVER_TIMEOUT_S = 120.0
"""How long the server may work on one request, in real time."""
_SUPERUSER = {b"user": b"postgres", b"database": b"postgres"}
_FINAL_RESPONSES = {
    **dict.fromkeys((b"", b"S", b"c", b"f"), b"Z"),
    b"Q": b"ZG",
    b"P": b"1",
    b"B": b"2",
    b"C": b"3",
    b"D": b"Tn",
    b"E": b"CsI",
}
"""For each type of client message that gets a response, the message types that can end the response."""


class ServerProcess:
    """A connection to one backend process of the PostgreSQL server whose data directory is `folder`."""

    def __init__(self, folder: Path, parameters: dict[bytes, bytes] | None = None) -> None:
        self.pid: int = 0
        self.status: bytes = b"I"
        """`I` outside of a transaction, `T` within one, and `E` if that has failed."""
        self.is_ready: bool = False
        """Whether the backend has sent ReadyForQuery since the last request."""
        self.is_open: bool = True
        self.sleeps_until: float | None = None
        """The simulated Unix time until which the backend is in `pg_sleep`, or None."""
        self._socket = connect_own(str(folder / SOCKET))
        self._unsent = self._unread = b""
        self._awaited: deque[bytes] = deque()
        self._responses: list[PostgresMessage] = []
        self._is_skipping = False
        self._reason: PostgresMessage | None = None
        self.greeting: list[PostgresMessage] = self.exchange(startup(_SUPERUSER | (parameters or {})))
        self._clock = posix.open(folder / f"clock-{self.pid}", posix.O_WRONLY | posix.O_CREAT, 0o600)

    def set_clock(self, transaction_s: float, statement_s: float, now_s: float) -> None:
        """Set the times that `now()`, `statement_timestamp()` and `clock_timestamp()` return in SQL."""
        posix.pwrite(self._clock, b"%20.6f%20.6f%20.6f" % (transaction_s, statement_s, now_s), 0)

    def send(self, request: Sequence[PostgresMessage]) -> None:
        """Queue the messages of a request. `work` transmits them and reads the responses."""
        self.is_ready = False
        self._unsent += b"".join(map(bytes, request))
        self._awaited += (each.kind for each in request if each.kind in _FINAL_RESPONSES)

    def work(self, wait_s: float) -> bool:
        """Do I/O until the response is complete. Return False on `wait_s` of silence, or on `pg_sleep`."""
        self._socket.settimeout(wait_s)
        while self._awaited and self.is_open and self.sleeps_until is None:
            size = int.from_bytes(self._unread[1:5]) + 1
            if self._is_skipping and self._awaited[0] != b"S":
                self._awaited.popleft()
            elif len(self._unread) >= max(size, 5):
                response = PostgresMessage(self._unread[:1], self._unread[5:size])
                self._unread = self._unread[size:]
                self._handle_response(response)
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

    def _handle_response(self, response: PostgresMessage) -> None:
        kind = response.kind
        awaited = self._awaited[0]
        if kind == b"K":
            self.pid = int.from_bytes(response.body[:4])
        elif kind == b"A":  # A notification names the real process that has sent it.
            response = PostgresMessage(kind, bytes(4) + response.body[4:])
        elif kind == b"Z":
            self.status = response.body
            self.is_ready = True
            self._is_skipping = False
        elif kind == b"N" and response.field(b"C") == SLEEPS:
            self.sleeps_until = float(response.field(b"M"))
            return
        elif kind == b"E":
            response = self._reason or response
            self._is_skipping = awaited in {b"P", b"B", b"C", b"D", b"E"}  # As the server does, up to a Sync.
        self._responses.append(response)
        if kind in _FINAL_RESPONSES[awaited]:
            self._awaited.popleft()

    def take(self) -> list[PostgresMessage]:
        """Remove and return the response messages received so far."""
        responses = self._responses
        self._responses = []
        return responses

    def exchange(self, message: PostgresMessage) -> list[PostgresMessage]:
        """Send one of the simulator's own messages and return its responses. It must not wait for a lock."""
        before = self.take()
        self.send([message])
        if not self.work(SERVER_TIMEOUT_S):
            raise SimulationError(f"PostgreSQL did not respond within {SERVER_TIMEOUT_S:g} s")
        responses = self._responses
        self._responses = before
        return responses

    def run_sql(self, sql: str) -> list[str]:
        """Run statements of the simulator's own, and return the first column of all their rows."""
        responses = self.exchange(query(sql))
        failures = [each.field(b"M") for each in responses if each.kind == b"E"]
        if failures:
            raise SimulationError(f"PostgreSQL rejected a statement of the simulator: {failures[0]}")
        self._responses += (each for each in responses if each.kind == b"A")
        return [each.body[6:].decode() for each in responses if each.kind == b"D"]

    def stop(self) -> None:
        """Suspend the backend with SIGSTOP, so that it does not run as soon as it gets a lock."""
        posix.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        """Continue the backend after `stop` or `pg_sleep`."""
        self.sleeps_until = None
        posix.kill(self.pid, signal.SIGCONT)

    def interrupt(self, reason: PostgresMessage) -> None:
        """Cancel the waiting statement, and report the error `reason` to the client instead."""
        self._reason = reason
        posix.kill(self.pid, signal.SIGINT)
        self.resume()
        self.work(SERVER_TIMEOUT_S)
        self._reason = None

    def close(self) -> None:
        """Disconnect, and wait until the backend has exited and released its locks. It must be idle."""
        self._socket.settimeout(SERVER_TIMEOUT_S)
        with suppress(OSError):
            self._socket.shutdown(1)
            while self._socket.recv(1 << 16):
                pass
        self._socket.close()
        posix.close(self._clock)
