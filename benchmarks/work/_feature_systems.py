"""Starts the servers, workers and callers of `features.py`, and measures what an operation costs them.

The processes learn their addresses from the variables that begin with `FEATURE_`.
"""

import asyncio
import json
import os
import select
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from lab import servers as lab
from lab.servers.process_tree import destroy

from .._harness import Sample
from ._feature_table import Feature, Way
from .tasks import cpu_time_s, start_server

_ROOT = Path(__file__).resolve().parents[2]
_PATIENCE_S = 120
_SETTLE_S = 0.02
"""How long the ends of the last jobs may take to be stored."""

type _Process = subprocess.Popen[bytes]


def _answer_of(process: _Process) -> bytes:
    assert process.stdout
    if not select.select([process.stdout], [], [], _PATIENCE_S)[0]:
        raise TimeoutError(f"{process.args!r} has not answered in {_PATIENCE_S} s")
    answer = process.stdout.readline()
    if not answer:
        raise RuntimeError(f"{process.args!r} has ended; its errors are above")
    return answer


@dataclass(frozen=True)
class Caller:
    """The process that performs the operations of one way."""

    process: _Process
    pids: Sequence[int]
    """All processes whose CPU time counts, with their descendants."""
    finished: Path
    """The file to which each job appends a byte."""

    def warm_up(self, feature: Feature) -> None:
        """Perform an operation, so that its imports and connections are not measured."""
        self._ask("prepare", feature.name, feature.small)
        self._repeat(feature, feature.small, 0.01)

    def cost(self, feature: Feature, size: int, seconds: float) -> Sample:
        """Return the CPU-ms of one operation, which is repeated for about `seconds`, and its latencies."""
        self._ask("prepare", feature.name, size)
        before_s = cpu_time_s(self.pids)
        latencies_s = self._repeat(feature, size, seconds)
        time.sleep(_SETTLE_S)
        return Sample.of((cpu_time_s(self.pids) - before_s) * 1000 / len(latencies_s), latencies_s)

    def _repeat(self, feature: Feature, size: int, seconds: float) -> list[float]:
        finished = self.finished.stat().st_size
        latencies_s: list[float] = json.loads(self._ask("repeat", feature.name, seconds))
        self._wait_for_jobs(finished + len(latencies_s) * feature.jobs_of(size))
        return latencies_s

    def _ask(self, *request: object) -> bytes:
        assert self.process.stdin
        self.process.stdin.write(json.dumps(request).encode() + b"\n")
        self.process.stdin.flush()
        return _answer_of(self.process)

    def _wait_for_jobs(self, total: int) -> None:
        end = time.monotonic() + _PATIENCE_S
        while (missing := total - self.finished.stat().st_size) > 0:
            if time.monotonic() > end:
                raise TimeoutError(f"{missing} jobs of {self.process.args!r} have not run")
            time.sleep(0.005)


class _Site:
    """What the ways with the same servers and the same worker share."""

    def __init__(self, postgres: lab.Cluster | None, redis: lab.Cluster | None, stack: ExitStack) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(TemporaryDirectory()))
        self._finished = self._folder / "finished"
        self._finished.touch()
        self._pids = [server.keeper_pid for server in (postgres, redis) if server]
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self._environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(filter(None, (str(_ROOT), os.environ.get("PYTHONPATH")))),
            "FEATURE_FINISHED": str(self._finished),
            "FEATURE_HTTP": f"127.0.0.1:{port}",
        }
        if postgres:
            self._environment["COTERIE_ENGINE"] = postgres.url
            self._environment["DJANGO_SETTINGS_MODULE"] = f"{__package__}._feature_settings"
            self._environment["FEATURE_POSTGRES"] = postgres.url.partition("?")[0]
        if redis:
            self._environment["FEATURE_REDIS"] = f"redis://{redis.addresses[0]}"

    def start_worker(self, module: str) -> _Process:
        process = self._spawn(module, "work")
        self._pids.append(process.pid)
        return process

    def start_caller(self, way: Way) -> Caller:
        process = self._spawn(way.caller, "call")
        return Caller(process, [process.pid, *self._pids], self._finished)

    def _spawn(self, module: str, role: str) -> _Process:
        command = [sys.executable, "-m", f"{__package__}._feature_{module}", role]
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, cwd=self._folder, env=self._environment, stdin=pipe, stdout=pipe)
        self._stack.enter_context(process)
        self._stack.callback(destroy, process.pid)
        return process


def start_callers(ways: Sequence[Way], stack: ExitStack) -> dict[Way, Caller]:
    """Start all that `ways` need, which runs until `stack` is closed. Each process says when it is ready."""
    runner = stack.enter_context(asyncio.Runner())
    names = {way.postgres for way in ways if way.postgres}
    servers = {name: start_server(lab.start("postgres"), runner, stack) for name in names}
    redis = None
    if any(way.has_redis for way in ways):
        redis = start_server(lab.start("valkey", settings={"appendonly": "no"}), runner, stack)
    sites: dict[tuple[str | None, str | None], _Site] = {}
    workers = []
    for way in ways:
        if (way.postgres, way.worker) in sites:
            continue
        site = _Site(servers.get(way.postgres or ""), redis if way.has_redis else None, stack)
        sites[way.postgres, way.worker] = site
        if way.worker:
            workers.append(site.start_worker(way.worker))
    for worker in workers:
        _answer_of(worker)
    callers = {way: sites[way.postgres, way.worker].start_caller(way) for way in ways}
    for caller in callers.values():
        _answer_of(caller.process)
    return callers
