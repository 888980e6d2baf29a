"""Tasks: what an empty job costs, and how soon it starts.

    python -m benchmarks.work.tasks [--quick] [--json]

`empty jobs`: jobs for each CPU-second in the sender, the worker and the server together. Each
system has processes and a server of its own. `direct` calls `task.start`, and `db.start` starts each job in a
SQLAlchemy transaction. Only like is compared with like: Celery and DBOS send their jobs one by one, while
PgQueuer and Procrastinate have 64 in flight. Those two store no results. Celery uses Redis (Valkey, with its
default of no append-only file), and all others use PostgreSQL, which syncs each commit.
`make bench` installs the peers.

`Celery's empty tasks`: one project without a result backend, with four worker processes. Its broker is
Redis, or Coterie on PostgreSQL.

`an idle worker starts a job`: the time from before the sender's call to the first line of the function.
`calls of a worker process`: `task.local` with `process=True`, beside the pool of the standard library.
`a map`: a million inputs, stored on SQLite, until their sum is known.
"""

import asyncio
import multiprocessing
import operator
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from importlib.util import find_spec
from tempfile import NamedTemporaryFile
from typing import IO

import psutil  # type: ignore[import-untyped]
from lab import servers as lab

from coterie.testing import Cluster

from .._harness import PREVIOUS, Goal, Row, Sample, compare, loop_factory, main, take_turns, worker
from . import _task_calls as calls
from ._task_programs import IN_FLIGHT, repeat

TITLE = "Tasks: jobs for each CPU-second, and how soon they start"
PEERS = {"celery": 1, "dbos": 1, "pgqueuer": IN_FLIGHT, "procrastinate": IN_FLIGHT}
"""How many jobs the sender of each peer has in flight."""
OURS = {"db.start": 1, "direct": 1, "concurrent": IN_FLIGHT}
GOALS = (
    Goal("coterie, db.start", of="celery", at_least=2),
    Goal("coterie, db.start", of="dbos", at_least=1.5),
    Goal("coterie, db.start", of=PREVIOUS, at_least=1),
)
UNIT = "per CPU-s"


def cpu_time_s(pids: Iterable[int]) -> float:
    """Return the CPU time that these processes and all their descendants have used."""
    total = 0.0
    for root in map(psutil.Process, pids):
        for process in (root, *root.children(recursive=True)):
            with suppress(psutil.NoSuchProcess, OSError):
                times = process.cpu_times()
                own_s = times.user + times.system
                if sys.platform == "linux":  # Those count in steps of 10 ms. See clock_getcpuclockid(3).
                    own_s = time.clock_gettime(~process.pid << 3 | 2)
                total += own_s + times.children_user + times.children_system
    return total


def start_server(server: lab.Cluster, runner: asyncio.Runner, stack: ExitStack) -> lab.Cluster:
    """Start and return a server, which runs until `stack` is closed."""
    runner.run(server.__aenter__())
    stack.callback(lambda: runner.run(server.__aexit__(None, None, None)))
    return server


def read_waits(file: IO[bytes], count: int) -> list[float]:
    """Wait until `count` more jobs have written to `file` how long they waited, and return those times."""
    waits_s: list[float] = []
    end = time.monotonic() + 120
    while len(waits_s) < count:
        if time.monotonic() > end:
            raise TimeoutError(f"only {len(waits_s)} of {count} jobs have run")
        time.sleep(0.1)
        waits_s += map(float, file.read().split())
    return waits_s


class System:
    """A server, a worker and a sender, which run until `stack` is closed."""

    def __init__(
        self, name: str, runner: asyncio.Runner, stack: ExitStack, *, previous: bool = False
    ) -> None:
        if name in ("celery", "celery_on_redis"):
            server = lab.start("valkey", settings={"appendonly": "no"})
        else:
            server = lab.start("postgres")
        start_server(server, runner, stack)
        self._waits = stack.enter_context(NamedTemporaryFile())  # noqa: SIM115 - the stack closes it
        working, self._sender = (
            stack.enter_context(
                worker("work._task_programs", name, role, server.url, self._waits.name, previous=previous)
            )[0]
            for role in ("work", "send")
        )
        stack.callback(self._end, working.pid)
        self._pids = (self._sender.pid, working.pid, server.keeper_pid)

    @staticmethod
    def _end(pid: int) -> None:
        """Kill a worker with its children. Those of Celery would outlive it."""
        root = psutil.Process(pid)
        for process in (root, *root.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                process.kill()

    def jobs(self, how: str, count: int) -> list[float]:
        """Run so many jobs, and return how long each has waited."""
        assert self._sender.stdin
        assert self._sender.stdout
        self._sender.stdin.write(f"{how} {count}\n")
        self._sender.stdin.flush()
        self._sender.stdout.readline()
        return read_waits(self._waits, count)

    def rate(self, how: str, count: int) -> Sample:
        """Return the jobs for each CPU-second."""
        before = cpu_time_s(self._pids)
        self.jobs(how, count)
        time.sleep(0.5)  # Until the last results are stored.
        return Sample(count / (cpu_time_s(self._pids) - before))

    def wait(self, how: str, count: int) -> Sample:
        """Return the median of the milliseconds until a single job starts."""
        waits_s = [self.jobs(how, 1)[0] for _ in range(count)]
        return Sample.of(statistics.median(waits_s) * 1000, waits_s)


def stored_jobs(runner: asyncio.Runner, *, quick: bool) -> list[Row]:
    """Measure the cost of jobs, and the time until they start."""
    peers = [name for name in PEERS if find_spec(name)]
    if missing := sorted({*PEERS} - {*peers}):
        sys.stderr.write(f"NOT MEASURED: {', '.join(missing)}. `make bench` installs them.\n")
    with ExitStack() as stack:
        ways = {name: (System(name, runner, stack), "") for name in peers}
        ours = System("coterie", runner, stack)
        ways |= {f"coterie, {how}": (ours, how) for how in OURS}
        ways[PREVIOUS] = System("coterie", runner, stack, previous=True), "db.start"
        for system, how in ways.values():
            system.jobs(how, 100)
        rates = take_turns(
            {name: partial(system.rate, how, 1000) for name, (system, how) in ways.items()},
            rounds=1 if quick else 3,
            warm_up=0,
        )
        waits = {name: [system.wait(how, 9 if quick else 25)] for name, (system, how) in ways.items()}
    in_flight_of = PEERS | {PREVIOUS: 1} | {f"coterie, {how}": count for how, count in OURS.items()}
    rows = []
    for in_flight in (1, IN_FLIGHT):
        alike = {name: samples for name, samples in rates.items() if in_flight_of[name] == in_flight}
        goals = [goal for goal in GOALS if goal.of in alike]
        rows += compare("empty jobs", alike, in_flight=in_flight, unit=UNIT, goals=goals)
    soon = [Goal(name, at_most=10) for name in ways if name not in (*peers, PREVIOUS)]
    return rows + compare("an idle worker starts a job", waits, unit="ms", goals=soon)


def under_celery(runner: asyncio.Runner, *, quick: bool) -> list[Row]:
    """Measure one Celery project with Redis as its broker, and with Coterie on PostgreSQL."""
    with ExitStack() as stack:
        systems = {name: System(f"celery_on_{name}", runner, stack) for name in ("redis", "coterie")}
        systems[PREVIOUS] = System("celery_on_coterie", runner, stack, previous=True)
        for system in systems.values():
            system.jobs("", 300)
        rates = take_turns(
            {f"on {name}": partial(system.rate, "", 1000) for name, system in systems.items()},
            rounds=1 if quick else 3,
            warm_up=0,
        )
    return compare(
        "Celery's empty tasks", rates, unit=UNIT, goals=[Goal("on coterie", of=f"on {PREVIOUS}", at_least=1)]
    )


async def process_calls(*, quick: bool) -> list[Row]:
    """Measure calls of a function in two other processes."""

    async def rate(call: Callable[[], Awaitable[object]], count: int) -> Sample:
        before = cpu_time_s([psutil.Process().pid])
        await repeat(call, count)
        return Sample(count / (cpu_time_s([psutil.Process().pid]) - before))

    samples: dict[str, list[Sample]] = {"ProcessPoolExecutor": [], "coterie": []}
    async with Cluster(calls.app, nodes=1, lease_s=10, processes=2):
        with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
            in_pool = partial(asyncio.get_running_loop().run_in_executor, pool, calls.nothing, 1)
            for _ in range(2 if quick else 4):
                samples["ProcessPoolExecutor"].append(await rate(in_pool, 2000))
                samples["coterie"].append(await rate(partial(calls.echo.local, 1), 10_000))
    warm = {name: each[1:] for name, each in samples.items()}
    return compare("calls of a worker process", warm, in_flight=IN_FLIGHT, unit=UNIT)


async def mapped(*, quick: bool) -> list[Row]:
    """Measure a durable map, and how its memory and its time on CPU-bound work change with its size."""
    count, me = 100_000 if quick else 1_000_000, psutil.Process()

    async def cpu_s(inputs: int) -> Sample:
        before = cpu_time_s([me.pid])
        total = await (await calls.echo.map(range(inputs))).reduce(operator.add, 0)
        assert total == inputs * (inputs - 1) // 2
        return Sample(cpu_time_s([me.pid]) - before)

    async def wall_s(workers: int) -> Sample:
        async with Cluster(calls.app, nodes=1, lease_s=10, processes=workers, engine="sqlite"):
            await asyncio.gather(*(calls.spin(100_000) for _ in range(workers)))
            began = time.perf_counter()
            await (await calls.spin.map([count // 2] * 100)).reduce(operator.add, 0)
            return Sample(time.perf_counter() - began)

    async with Cluster(calls.app, nodes=1, lease_s=10, processes=2, engine="sqlite"):
        await cpu_s(count // 10)
        costs = {"coterie": [await cpu_s(count) for _ in range(3)]}
        memory = {f"{count:,}": [Sample(me.memory_info().rss / 1e6)]}
        await cpu_s(5 * count)
        memory[f"{5 * count:,}"] = [Sample(me.memory_info().rss / 1e6)]
    times = {"two workers": [await wall_s(2)], "one": [await wall_s(1)]}
    return [
        *compare(f"a map of {count:,}", costs, unit="CPU-s", goals=[Goal("coterie", at_most=1.5)]),
        *compare("memory after a map of", memory, unit="MB"),
        *compare("a map that computes", times, unit="s", goals=[Goal("one", of="two workers", at_least=1.8)]),
    ]


def run(quick: bool = False) -> list[Row]:
    """Measure all parts."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        rows = stored_jobs(runner, quick=quick) + under_celery(runner, quick=quick)
        return rows + runner.run(process_calls(quick=quick)) + runner.run(mapped(quick=quick))


if __name__ == "__main__":
    main(TITLE, run)
