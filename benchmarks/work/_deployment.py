"""Runs the Django project in `_site/`, and measures what its tasks cost."""

import asyncio
import os
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial
from tempfile import NamedTemporaryFile
from typing import NamedTuple

import psutil  # type: ignore[import-untyped]
from lab import servers as lab
from lab.servers.process_tree import destroy

from .._harness import Sample, take_turns
from ._postgres import Postgres
from .tasks import cpu_time_s, read_waits, start_server

_SITE = "benchmarks.work._site"
_NODE = "django coterie run --processes=4 --http=off --log-level=error"
_CELERY = f"celery --quiet --app={_SITE} worker --concurrency=4"
_WORKERS = {
    "celery": _CELERY,
    "delay": _CELERY,
    "start": _NODE,
    "queues": f"{_NODE} --queues=keyed,bulk",
}
_REQUEST_INTERVAL_S = 0.2


class Cost(NamedTuple):
    """The cost of one task in the web process, the worker and the servers, and how long each task waited."""

    cpu_ms: float
    statements: float
    commits: float
    wal_kb: float
    waits_s: list[float]

    def median_wait_ms(self) -> Sample:
        """Return the median time until a task began."""
        return Sample.of(statistics.median(self.waits_s) * 1000, self.waits_s)


class Deployment:
    """The servers, the web process and the worker of one system, which run until `stack` is closed."""

    def __init__(self, system: str, runner: asyncio.Runner, stack: ExitStack) -> None:
        self.postgres = Postgres(runner, stack)
        self._stack = stack
        self._pids = [self.postgres.server.keeper_pid]
        self._waits = stack.enter_context(NamedTemporaryFile())  # noqa: SIM115 - the stack closes it
        self._environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": f"{_SITE}.settings",
            "COTERIE_ENGINE": self.postgres.server.url,
            "SITE_SYSTEM": system,
            "SITE_WAITS": self._waits.name,
            "SITE_BROKER": "",
        }
        if system == "celery":
            redis = start_server(lab.start("valkey", settings={"appendonly": "no"}), runner, stack)
            self._pids.append(redis.keeper_pid)
            self._environment["SITE_BROKER"] = f"redis://{redis.addresses[0]}"
        elif system == "delay":
            self._environment["SITE_BROKER"] = "coterie://"
        self._web = self._spawn(f"{_SITE}.web", subprocess.PIPE)
        self._wait_for_web()
        if system in _WORKERS:
            self._worker = self._spawn(_WORKERS[system], subprocess.DEVNULL)
        self.measure(requests=1, tasks=1)  # Wait for the worker.
        self.measure(requests=1, tasks=40)  # Warm it up.

    def _spawn(self, command: str, stdio: int) -> subprocess.Popen[bytes]:
        arguments = [sys.executable, "-m", *command.split()]
        process = subprocess.Popen(arguments, env=self._environment, stdin=stdio, stdout=stdio, bufsize=0)
        self._stack.enter_context(process)
        self._stack.callback(destroy, process.pid)
        self._pids.append(process.pid)
        return process

    def _wait_for_web(self) -> None:
        assert self._web.stdout
        if not self._web.stdout.readline():
            raise RuntimeError("the web process has ended; its errors are above")

    def request(self, kind: str, tasks: int) -> None:
        """Send tasks in one transaction, and wait for its commit. `_site/tasks.py` has the kinds."""
        assert self._web.stdin
        self._web.stdin.write(f"{kind} {tasks}\n".encode())
        self._wait_for_web()

    def worker_memory_mb(self) -> float:
        """Return the proportional set size of the worker's processes, which counts shared pages once."""
        worker = psutil.Process(self._worker.pid)
        processes = [worker, *worker.children(recursive=True)]
        return sum(int(process.memory_full_info().pss) for process in processes) / 1e6

    def measure(self, *, requests: int, tasks: int, kind: str = "job") -> Cost:
        """Make five requests a second, each of which sends `tasks`, and wait until all tasks have run."""
        count = requests * tasks
        before = self.postgres.counts()
        cpu_before_s = cpu_time_s(self._pids)
        for _ in range(requests):
            next_request_at = time.monotonic() + _REQUEST_INTERVAL_S
            self.request(kind, tasks)
            time.sleep(max(0, next_request_at - time.monotonic()))
        waits_s = read_waits(self._waits, count)
        time.sleep(0.2)  # Until the last results are stored.
        cpu_s = cpu_time_s(self._pids) - cpu_before_s
        after = self.postgres.counts()
        return Cost(
            cpu_ms=cpu_s * 1000 / count,
            statements=(after.statements - before.statements) / count,
            commits=(after.commits - before.commits) / count,
            wal_kb=(after.wal_kb - before.wal_kb) / count,
            waits_s=waits_s,
        )


def measure_by_turns(
    systems: dict[str, Deployment], *, requests: int, tasks: int, rounds: int, kind: str = "job"
) -> dict[str, list[Cost]]:
    """Measure each system once in each round."""
    turns = {
        name: partial(each.measure, requests=requests, tasks=tasks, kind=kind)
        for name, each in systems.items()
    }
    return take_turns(turns, rounds=rounds, warm_up=0)
