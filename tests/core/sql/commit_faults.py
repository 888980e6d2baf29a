"""Real nodes that are killed or frozen right before, or right after, each of their SQL commits.

Each node reaches the program's PostgreSQL or MariaDB through a proxy of its own, which reads along. So any
library will do, if its driver sends the text of each statement: psycopg2, PyMySQL, or psycopg without
prepared statements.
"""

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import sqlalchemy as sa
from seeds import nightly

_WRITE = re.compile(rb'(?:INSERT(?: IGNORE)? INTO|UPDATE|DELETE(?: \w+)? FROM) "?\w+')
_END = re.compile(rb"(COMMIT|ROLLBACK)(?:\0|\Z)")
"""PostgreSQL's protocol ends a statement with a zero, and MySQL's with its packet."""
_AUTOCOMMIT = re.compile(rb"SET AUTOCOMMIT = ([01])")


class Fault(NamedTuple):
    signal: signal.Signals
    is_after: bool
    """Then the server has committed, and the node has not heard of it."""

    def __str__(self) -> str:
        return f"{self.signal.name}-{'after' if self.is_after else 'before'}"


FAULTS = [
    nightly(Fault(signal.SIGKILL, False)),
    Fault(signal.SIGKILL, True),
    Fault(signal.SIGSTOP, False),
    nightly(Fault(signal.SIGSTOP, True)),
]


class Commit(NamedTuple):
    """Tells the commits of a scenario apart, in whichever order they come."""

    writes: str
    """Such as `INSERT INTO coterie_step, UPDATE orders, UPDATE coterie_step`."""
    number: int
    """Among those with the same writes, from 1."""


class _Transaction:
    """Follows the transactions of one connection."""

    def __init__(self) -> None:
        self._writes: list[bytes] = []
        self._has_begun = False
        self._autocommits = True
        """MySQL's drivers turn this off instead of sending BEGIN."""

    def committed_by(self, request: bytes, writes: list[bytes]) -> list[bytes]:
        """Note a request with its `writes`. Return all writes that the server will now commit."""
        self._writes += writes
        self._has_begun |= b"BEGIN" in request
        if setting := _AUTOCOMMIT.search(request):
            self._autocommits = setting[1] == b"1"
        end = _END.search(request)
        if end is None and (self._has_begun or not self._autocommits):
            return []
        ended = self._writes
        self._writes = []
        self._has_begun = False
        return [] if end and end[1] == b"ROLLBACK" else ended


class Nodes:
    """Two nodes. `environment` gets the URL by which a node is to reach the program's database."""

    def __init__(
        self,
        target: str,
        database: sa.URL,
        engine: str,
        folder: Path,
        environment: Callable[[sa.URL], Mapping[str, str]],
    ) -> None:
        self._command = [sys.executable, "-m", "coterie", "run", target, "--engine", engine]
        self._command += ["--http", "off", "--lease-s", "1"]
        self._database, self._folder, self._environment = database, folder, environment
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        """By the port of their proxy."""
        self._seen = Counter[str]()
        self._deleted_batches: set[bytes] = set()
        self._aim: tuple[Commit, Fault] | None = None
        self._struck = asyncio.Queue[int]()
        self._thawed = asyncio.Event()
        self._connections: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Nodes]:
        async with AsyncExitStack() as stack:
            for _ in range(2):
                server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
                stack.callback(server.close)
                self._start(server.sockets[0].getsockname()[1])
            try:
                yield self
            finally:
                for process in self._processes.values():
                    process.kill()
                    process.wait()
                for each in self._connections:
                    each.cancel()
                await asyncio.gather(*self._connections, return_exceptions=True)

    async def strike_each_commit(
        self, scenarios: Sequence[Callable[[], Awaitable[None]]], fault: Fault
    ) -> list[Commit]:
        """Run each scenario undisturbed, and then once for each new commit that it had. Return those.

        A scenario returns when its work is done and the outbox is empty. A frozen node continues only then.
        """
        struck: list[Commit] = []
        for scenario in scenarios:
            usual = await self._commits_of(scenario) & await self._commits_of(scenario)
            commits = [Commit(writes, n + 1) for writes, count in usual.items() for n in range(count)]
            for commit in (each for each in commits if each not in struck):
                await self._strike_at(commit, fault, scenario)
                struck.append(commit)
        return struck

    async def _commits_of(self, scenario: Callable[[], Awaitable[None]]) -> Counter[str]:
        """Count them. There may be too many, since a busy machine can cost a node its short lease."""
        self._seen.clear()
        await scenario()
        return self._seen.copy()

    async def _strike_at(self, commit: Commit, fault: Fault, scenario: Callable[[], Awaitable[None]]) -> None:
        print(f"{fault} {commit}")  # A test that hangs shows where.
        self._seen.clear()
        self._aim, self._thawed = (commit, fault), asyncio.Event()
        await scenario()
        assert self._aim is None, f"{commit} did not happen again"
        self._processes[await self._struck.get()].send_signal(signal.SIGCONT)
        self._thawed.set()
        assert all(each.poll() is None for each in self._processes.values()), "a node has ended by itself"

    def _start(self, port: int) -> None:
        is_postgres = self._database.get_backend_name() == "postgresql"
        without_tls = {"sslmode": "disable"} if is_postgres else {"ssl_disabled": "true"}
        url = self._database.set(host="127.0.0.1", port=port, query=without_tls)
        self._processes[port] = subprocess.Popen(
            self._command, cwd=self._folder, env={**os.environ, **self._environment(url)}
        )

    def _new_writes(self, data: bytes) -> list[bytes]:
        """Return the writes in `data`. While two relays overlap, both delete a batch, which counts once."""
        batch = re.search(rb"DELETE .*FROM coterie_outbox .* AND token IN (\(.*?\))", data)
        if batch is not None:
            if batch[1] in self._deleted_batches:
                return []
            self._deleted_batches.add(batch[1])
        return _WRITE.findall(data)

    def _fault_at(self, writes: Sequence[bytes]) -> Fault | None:
        self._seen[text := b", ".join(writes).decode().replace('"', "")] += 1
        if self._aim is None or self._aim[0] != Commit(text, self._seen[text]):
            return None
        (_, fault), self._aim = self._aim, None
        return fault

    async def _strike(self, port: int, fault: Fault) -> None:
        """Return when the node continues. If it is dead, replace it, and raise."""
        self._struck.put_nowait(port)
        self._processes[port].send_signal(fault.signal)
        if fault.signal is signal.SIGKILL:
            self._processes[port].wait()
            self._start(port)
            raise ConnectionResetError
        await self._thawed.wait()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(asyncio.create_task(self._forward(reader, writer)))

    async def _forward(self, from_node: asyncio.StreamReader, to_node: asyncio.StreamWriter) -> None:
        port, on_answer = to_node.get_extra_info("sockname")[1], list[Fault]()
        from_server, to_server = await asyncio.open_connection(self._database.host, self._database.port)

        async def requests() -> None:
            transaction = _Transaction()
            while data := await from_node.read(1 << 20):
                if writes := transaction.committed_by(data, self._new_writes(data)):
                    fault = self._fault_at(writes)
                    if fault is not None and fault.is_after:
                        on_answer.append(fault)
                    elif fault is not None:
                        await self._strike(port, fault)
                if not to_server.is_closing():
                    to_server.write(data)
            raise ConnectionResetError

        async def answers() -> None:
            while data := await from_server.read(1 << 20):
                if on_answer:
                    await self._strike(port, on_answer.pop())
                if not to_node.is_closing():
                    to_node.write(data)
            raise ConnectionResetError

        try:
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as both:
                    both.create_task(requests())
                    both.create_task(answers())
        finally:
            to_node.close()
            to_server.close()
