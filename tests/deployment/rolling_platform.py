"""Runs the apps in `rolling/` on the previous release of Coterie or on this one, and reads their books."""

import asyncio
import json
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Literal, NamedTuple
from urllib.parse import urlsplit

import psycopg
from lab.servers.process_tree import destroy
from upgrades.releases import environment, python

import coterie

PROJECT = Path(__file__).with_name("rolling")

Release = Literal["old", "new"]


def release_of(version: str) -> Release:
    return "new" if version == coterie.__version__ else "old"


class Effect(NamedTuple):
    kind: str
    number: int
    release: Release
    process: str


class Database(NamedTuple):
    """An app's own database: the path of a SQLite file, or the URL of PgBouncer."""

    location: str

    @property
    def is_postgres(self) -> bool:
        return self.location.startswith("postgresql://")

    def settings(self) -> dict[str, object]:
        if not self.is_postgres:
            # Django needs these options wherever several processes write to SQLite.
            options = {"transaction_mode": "IMMEDIATE", "timeout": 300}
            return {"ENGINE": "django.db.backends.sqlite3", "NAME": self.location, "OPTIONS": options}
        url = urlsplit(self.location)
        server = {"HOST": url.hostname, "PORT": url.port, "USER": url.username}
        return {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], **server}

    def query(self, sql: str) -> list[tuple]:
        if self.is_postgres:
            connection = psycopg.connect(self.location, autocommit=True)
        else:
            connection = sqlite3.connect(self.location, timeout=300)
        with closing(connection):
            return connection.execute(sql).fetchall()

    def effects(self) -> list[Effect]:
        rows = self.query("SELECT kind, number, version, process FROM books_effect")
        return [Effect(kind, number, release_of(version), process) for kind, number, version, process in rows]


class Process:
    def __init__(self, log: Path, process: Popen[bytes]) -> None:
        self.name = log.stem
        self.log = log
        self._process = process
        self._may_end = False
        self._turn = asyncio.Lock()

    @property
    def has_crashed(self) -> bool:
        return self._process.poll() is not None and not self._may_end

    async def read_line(self) -> str:
        line = await asyncio.to_thread(self._process.stdout.readline)
        assert line, self.log.read_text()
        return line.decode().strip()

    async def request(self, line: str) -> str:
        async with self._turn:
            self._process.stdin.write(f"{line}\n".encode())
            self._process.stdin.flush()
            return await self.read_line()

    async def finish(self) -> str:
        """End the input, wait for a successful exit, and return the rest of the output."""
        self._may_end = True
        async with self._turn:
            self._process.stdin.close()
            output = await asyncio.to_thread(self._process.stdout.read)
        assert await asyncio.to_thread(self._process.wait) == 0, self.log.read_text()
        return output.decode()

    async def stop(self) -> None:
        self._process.terminate()
        await self.finish()

    def kill(self) -> None:
        self._may_end = True
        if self._process.poll() is None:
            destroy(self._process.pid)  # A worker's node is in another process group.
        self._process.wait()
        self._process.stdout.close()
        with suppress(BrokenPipeError):
            self._process.stdin.close()


class Platform:
    def __init__(self, folder: Path, databases: dict[str, Database], depot_port: int) -> None:
        self.databases = databases
        self._folder = folder
        self._processes: list[Process] = []
        self._started = 0
        address = f"127.0.0.1:{depot_port}"
        self._variables = {
            "shop": {"COTERIE_APP_DEPOT_URL": f"http://{address}", "COTERIE_APP_DEPOT_TOKEN": "t" * 32},
            "depot": {"COTERIE_HTTP": address, "COTERIE_HTTP_TOKEN": "t" * 32},
        }

    async def until(self, is_met: Callable[[], object]) -> None:
        """Wait for a condition, unless a process crashes."""
        while not is_met():
            for process in self._processes:
                assert not process.has_crashed, process.log.read_text()
            await asyncio.sleep(0.5)

    async def manage(self, app: str, release: Release, *arguments: str) -> str:
        command = self._start(app, release, "command", "django", *arguments)
        return await command.finish()

    def calls_to_the_carrier(self, process: Process) -> int:
        calls = self._folder / "calls-to-the-carrier"
        return calls.read_text().split().count(process.name) if calls.exists() else 0

    async def start_web(self, release: Release) -> Process:
        code = "from shop.web import serve; serve()"
        web = self._start("shop", release, "web", "django", "shell", "--verbosity=0", "-c", code)
        assert release_of(await web.read_line()) == release
        return web

    async def start_worker(self, release: Release) -> Process:
        options = [f"--hostname=host-{self._started}", "--concurrency=2", "--loglevel=info"]
        worker = self._start("shop", release, "worker", "celery", "--app=shop", "worker", *options)
        await self.until(lambda: " ready." in worker.log.read_text())
        return worker

    async def start_depot(self, release: Release) -> Process:
        depot = self._start("depot", release, "node", "django", "coterie", "run", "--json")
        assert '"ready"' in await depot.read_line()
        return depot

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            print(f"--- {process.name}\n{process.log.read_text()[-3000:]}")

    def _start(self, app: str, release: Release, role: str, *arguments: str) -> Process:
        self._started += 1
        log = self._folder / f"{self._started}-{release}-{app}-{role}.log"
        variables = environment("") | self._variables[app]
        variables["PYTHONPATH"] = str(PROJECT)
        variables["DJANGO_SETTINGS_MODULE"] = f"{app}.settings"
        variables["DATABASE"] = json.dumps(self.databases[app].settings())
        variables["PROCESS"] = log.stem
        with log.open("w") as errors:
            options = {"cwd": self._folder, "env": variables, "stdin": PIPE, "stdout": PIPE, "stderr": errors}
            started = Popen([python(old=release == "old"), "-m", *arguments], **options)
        self._processes.append(Process(log, started))
        return self._processes[-1]
