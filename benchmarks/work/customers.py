"""What limits for each key cost, on PostgreSQL.

    python -m benchmarks.work.customers [--quick] [--json]

Each worker is one process, which also starts the tasks. CPU time includes the server's.

`without the new limits`: 3,000 tasks with 100 keys and `per_key=4`, beside the previous release.
`a rate for each key`: 1,000 tasks with 100 keys, each limited to five starts a second, so they have to wait.
`held keys`: half of 100,000 keys are paused, and half are at their rate. A million copies of a real run are
queued behind them. They appear all at once, so the node first has to set them aside. 100 other keys have a
high rate of their own. `--quick` has a tenth of the keys and runs.
"""

import asyncio
import statistics
import subprocess
import time
from contextlib import ExitStack
from importlib.util import find_spec
from typing import NamedTuple

from .._harness import Goal, Row, Sample, compare, figure, loop_factory, main, worker
from . import _customer_programs as programs
from ._postgres import Postgres
from .crowded import copy_runs
from .tasks import cpu_time_s

TITLE = "Customers: limits for each key"
ACTIVE_KEYS = 100
HOURLY = 1 / 3600
_NOT_SET_ASIDE = (
    "SELECT count(*) FROM (SELECT FROM coterie.run_rows WHERE ready IS NOT NULL AND rank < 100 LIMIT 1)"
)
_HOLD_KEYS = """
INSERT INTO coterie.kv
SELECT 'customers/runs/' || entry || lpad(number::text, 8, '0'), convert_to(value, 'UTF8'),
  nextval('coterie.version'), 0
FROM generate_series(0, %s - 1) AS number JOIN (VALUES
  (0, 'keys/syncs/limits/', '{"paused": true}'),
  (1, 'starts/syncs/', jsonb_build_object('at', date_part('epoch', now()), 'units', 1)::text)
) AS kinds (half, entry, value) ON mod(number, 2) = half
"""


class Worker(NamedTuple):
    """A process of `_customer_programs.py`, and its server."""

    process: subprocess.Popen[str]
    postgres: Postgres

    @classmethod
    def start(cls, postgres: Postgres, stack: ExitStack, *arguments: str, previous: bool = False) -> Worker:
        """Start a worker. The arguments are its system, and perhaps a rate."""
        system, *rate = arguments
        url = postgres.server.url.partition("?")[0]
        process, _ = stack.enter_context(
            worker("work._customer_programs", system, url, *rate, previous=previous)
        )
        return cls(process, postgres)

    def seconds_for(self, tasks: int) -> float:
        """Start tasks, and return how long it takes until all have run."""
        assert self.process.stdin
        assert self.process.stdout
        began = time.monotonic()
        print(tasks, ACTIVE_KEYS, file=self.process.stdin, flush=True)
        assert self.process.stdout.readline()
        return time.monotonic() - began

    def per_cpu_s(self, tasks: int) -> Sample:
        """Like `seconds_for`, but return the tasks per CPU-second."""
        pids = [self.process.pid, self.postgres.pid]
        before_s = cpu_time_s(pids)
        self.seconds_for(tasks)
        time.sleep(1)  # For their last commits, and so that the next round has a full burst.
        return Sample(tasks / (cpu_time_s(pids) - before_s))

    def latency_ms(self, tasks: int = 100) -> Sample:
        """Return the median time from a start until the task runs."""
        times_ms = []
        for _ in range(tasks):
            times_ms.append(1000 * self.seconds_for(1))
            time.sleep(0.02)
        return Sample(statistics.median(times_ms))


def side_by_side(part: str, workers: dict[str, Worker], tasks: int, least: float, rounds: int) -> list[Row]:
    """Compare the work per CPU-second of `coterie` with that of the other worker, if there is one."""
    samples: dict[str, list[Sample]] = {name: [] for name in workers}
    for each in workers.values():
        each.per_cpu_s(ACTIVE_KEYS)
    for _ in range(rounds):
        for name, each in workers.items():
            samples[name].append(each.per_cpu_s(tasks))
    goals = [Goal("coterie", of=name, at_least=least) for name in workers if name != "coterie"]
    return compare(part, samples, unit="per CPU-s", goals=goals)


async def prepare(url: str) -> None:
    """Give the active keys their rate, and queue the run that is to be copied."""
    app, queue, task = programs.declare(per_key_per_s=HOURLY)
    async with app.connect(url):
        for number in range(ACTIVE_KEYS):
            await queue.limit_key(f"active-{number}", per_s=10_000)
        await queue.pause_key("customer")
        await task.options(key="customer").start()


def held_keys(runner: asyncio.Runner, stack: ExitStack, keys: int, rounds: int) -> list[Row]:
    """Compare the active keys' latency and throughput on two servers, of which one has many held keys."""
    servers = {"none": Postgres(runner, stack), f"{keys:,}": Postgres(runner, stack)}
    for postgres in servers.values():
        runner.run(prepare(postgres.server.url.partition("?")[0]))
    crowded = servers[f"{keys:,}"]
    crowded.sql.execute(_HOLD_KEYS.encode(), (keys,))
    copy_runs(crowded.sql, "queued", range(10 * keys), keys)
    crowded.sql.execute("VACUUM ANALYZE")
    workers = {name: Worker.start(each, stack, "coterie", str(HOURLY)) for name, each in servers.items()}
    began = time.monotonic()
    at_first = workers[f"{keys:,}"].latency_ms(5)
    while crowded.number(_NOT_SET_ASIDE) and time.monotonic() - began < 900:
        time.sleep(5)
    rows = [
        figure("held keys: a task takes at first", "ms", [at_first.value]),
        figure("held keys: the node sets them aside in", "s", [time.monotonic() - began]),
    ]
    for statement in "VACUUM ANALYZE", "CHECKPOINT":
        crowded.sql.execute(statement.encode())
    latencies: dict[str, list[Sample]] = {name: [] for name in workers}
    rates: dict[str, list[Sample]] = {name: [] for name in workers}
    for _ in range(rounds):
        for name, each in workers.items():
            latencies[name].append(each.latency_ms())
            rates[name].append(Sample(3000 / each.seconds_for(3000)))
    rows += compare(
        "held keys: a task takes", latencies, unit="ms", goals=[Goal(f"{keys:,}", of="none", at_most=2)]
    )
    return rows + compare("held keys: throughput", rates, goals=[Goal(f"{keys:,}", of="none", at_least=0.9)])


def run(quick: bool = False) -> list[Row]:
    """Measure each part on new servers."""
    rounds = 3 if quick else 5
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        with ExitStack() as stack:
            workers = {
                name: Worker.start(Postgres(runner, stack), stack, "coterie", previous=name == "previous")
                for name in ("previous", "coterie")
            }
            rows = side_by_side("without the new limits", workers, 3000, 0.95, rounds)
        with ExitStack() as stack:
            systems = ["dbos", "coterie"] if find_spec("dbos") else ["coterie"]
            workers = {name: Worker.start(Postgres(runner, stack), stack, name, "5") for name in systems}
            rows += side_by_side("a rate for each key", workers, 1000, 2, rounds)
        with ExitStack() as stack:
            rows += held_keys(runner, stack, 10_000 if quick else 100_000, rounds)
    return rows


if __name__ == "__main__":
    main(TITLE, run)
