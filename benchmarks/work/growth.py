"""Wide and waiting workflows, beside DBOS, with PostgreSQL 1 ms away.

    python -m benchmarks.work.growth [--quick] [--json]

A node and DBOS's worker are one process each. CPU time includes the server's. `--quick` has fewer runs.

`children`, `steps`: one workflow adds up 1,000 results. DBOS gets a fifth of them if only 50 run at once.
`a child among many`: the parent continues as new after each 5,000 children.
`a waiting parent`: what further parents add to a node that has had a thousand, and the rows that it reads.
`a call`: a task of 50 ms, alone and while the caller also waits for 200 workflows.
`a million waiting runs`: copies of real rows, which wait for signals, timers and children.
"""

import asyncio
import statistics
import subprocess
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from importlib.util import find_spec

import psutil  # type: ignore[import-untyped]

from .._harness import Goal, Row, Sample, compare, figure, loop_factory, main, start_node, worker
from . import _growth_programs as programs
from ._postgres import Postgres
from .crowded import copy_runs
from .tasks import cpu_time_s

TITLE = "Growth: wide workflows, and runs that wait"
ROUND_TRIP_S = 0.001
PARENTS = 1000
WAVES = 5
_ROWS = "SELECT coalesce(sum(rows), 0) FROM pg_stat_statements"

type AddUp = Callable[[str, int, int], Awaitable[int]]


@asynccontextmanager
async def running_node(postgres: Postgres) -> AsyncGenerator[psutil.Process]:
    """Run a node in another process, and connect this one to its engine."""
    node = await start_node(f"{programs.__name__}:app", postgres.server.url)
    try:
        async with programs.app.connect(postgres.server.url):
            yield psutil.Process(node.pid)
    finally:
        node.terminate()
        await node.wait()


async def on_coterie(way: str, count: int, at_once: int) -> int:
    """Return the result of a workflow on the node."""
    return await (programs.steps if way == "steps" else programs.children)(count, at_once)


async def on_dbos(process: subprocess.Popen[str], way: str, count: int, at_once: int) -> int:
    """Return the result of a workflow on DBOS's worker."""
    assert process.stdin
    assert process.stdout
    print(way, count, at_once, file=process.stdin, flush=True)
    return int(await asyncio.to_thread(process.stdout.readline))


async def rates(add_up: AddUp, pids: list[int], way: str, count: int, at_once: int) -> tuple[Sample, Sample]:
    """Return the results per CPU-second, and per second."""
    cpu_before_s = cpu_time_s(pids)
    began = time.monotonic()
    assert await add_up(way, count, at_once) == sum(range(count))
    return Sample(count / (cpu_time_s(pids) - cpu_before_s)), Sample(count / (time.monotonic() - began))


async def fan_out(postgres: Postgres, stack: ExitStack, *, rounds: int) -> list[Row]:
    """Compare children and steps with DBOS's."""
    rows: list[Row] = []
    async with running_node(postgres) as node:
        systems: dict[str, tuple[AddUp, list[int]]] = {}
        if find_spec("dbos"):
            dbos, _ = stack.enter_context(
                worker("work._growth_programs", postgres.server.url.partition("?")[0])
            )
            systems["dbos"] = partial(on_dbos, dbos), [dbos.pid, postgres.pid]
        systems["coterie"] = on_coterie, [node.pid, postgres.pid]
        for system in systems.values():
            await rates(*system, "children", 20, 20)
        for way, at_once in (("children", 1000), ("children", 50), ("steps", 1000), ("steps", 50)):
            found: dict[str, list[tuple[Sample, Sample]]] = {name: [] for name in systems}
            for _ in range(rounds):
                for name, system in systems.items():
                    count = 200 if name == "dbos" and at_once == 50 else 1000
                    found[name].append(await rates(*system, way, count, at_once))
            for place, (unit, least) in enumerate(
                (("per CPU-s", 5), ("per s", 10 if way == "children" else 1))
            ):
                samples = {name: [both[place] for both in each] for name, each in found.items()}
                goals = [Goal("coterie", of="dbos", at_least=least)] if "dbos" in systems else []
                rows += compare(f"{way}, {unit}", samples, in_flight=at_once, unit=unit, goals=goals)
    return rows


async def very_wide(postgres: Postgres, most: int) -> list[Row]:
    """Compare the cost of a child among `most` with the mean in the ordinary runs before and after."""
    async with running_node(postgres) as node:

        async def cpu_ms(count: int) -> float:
            per_cpu_s, _ = await rates(on_coterie, [node.pid, postgres.pid], "children", count, 1000)
            return 1000 / per_cpu_s.value

        await cpu_ms(1000)
        ordinary = [await cpu_ms(1000) for _ in range(5)]
        wide = await cpu_ms(most)
        ordinary += [await cpu_ms(1000) for _ in range(5)]
    costs = {"1,000": [Sample(statistics.mean(ordinary))], f"{most:,}": [Sample(wide)]}
    goal = Goal(f"{most:,}", of="1,000", at_most=1.5)
    return compare("a child among many", costs, in_flight=1000, unit="CPU-ms", goals=[goal])


async def median_ms(call: Callable[[], Awaitable[object]], calls: int) -> Sample:
    """Return how long a call takes."""
    times_ms = []
    for _ in range(calls):
        began = time.monotonic()
        await call()
        times_ms.append(1000 * (time.monotonic() - began))
        await asyncio.sleep(0.02)
    return Sample(statistics.median(times_ms))


async def until_all_wait() -> None:
    """Return once no run is left on the node."""
    while await programs.app.runs(status=("queued", "running")).count():  # noqa: ASYNC110
        await asyncio.sleep(0.5)


async def waiting_parents(postgres: Postgres) -> list[Row]:
    """Measure what parents cost the node while they wait, and what waiting callers cost another."""
    async with running_node(postgres) as node:
        memory_kb = []
        for _ in range(WAVES):
            await asyncio.gather(*(programs.parent.start() for _ in range(PARENTS)))
            await until_all_wait()
            memory_kb.append(node.memory_info().rss / 1000)
        rows_before = postgres.number(_ROWS)
        await asyncio.sleep(5)
        rows_per_s = (postgres.number(_ROWS) - rows_before) / 5
        calls = {"alone": [await median_ms(programs.quote, 11)]}
        requests = [asyncio.ensure_future(programs.reminder()) for _ in range(200)]
        await asyncio.sleep(5)
        calls["beside 200"] = [await median_ms(programs.quote, 11)]
        for request in requests:
            request.cancel()
        await asyncio.wait(requests)
    added_kb = memory_kb[-1] - memory_kb[0]
    return [
        figure("a waiting parent: memory", "kB", [added_kb / ((WAVES - 1) * PARENTS)], at_most=8),
        figure("a waiting parent: reads", "rows per s", [rows_per_s / (WAVES * PARENTS)], at_most=0.05),
        *compare("a call", calls, unit="ms", goals=[Goal("beside 200", of="alone", at_most=1.5)]),
    ]


async def crowd(postgres: Postgres, count: int) -> list[Row]:
    """Compare a new node's memory and the latency of a task, without and with `count` waiting runs."""
    latencies = {}
    memories = {}
    for name in ("none", f"{count:,}"):
        async with running_node(postgres) as node:
            await asyncio.sleep(10)  # So that the node has done its periodic work.
            latencies[name] = [await median_ms(partial(programs.child, 1), 200)]
            memories[name] = [Sample(node.memory_info().rss / 1e6)]
            if name != "none":
                break
            await programs.parent.options(id="original-parent").start()
            await programs.reminder.options(id="original-reminder").start()
            await until_all_wait()
        copy_runs(postgres.sql, "waiting", range(count // 3))
        postgres.sql.execute("VACUUM ANALYZE coterie.run_rows")
        postgres.sql.execute("CHECKPOINT")
    goals = [Goal(f"{count:,}", of="none", at_most=1.2)]
    rows = compare("waiting runs: a task takes", latencies, unit="ms", goals=goals)
    return rows + compare("waiting runs: the node's memory", memories, unit="MB", goals=goals)


def distant_server(runner: asyncio.Runner, stack: ExitStack) -> Postgres:
    """Return a new server, whose statistics leave out the benchmark's own statements."""
    postgres = Postgres(runner, stack, network="proxy")
    postgres.sql.execute("SET pg_stat_statements.track = none")
    runner.run(postgres.server.shape("client", 0, latency_s=ROUND_TRIP_S / 2))
    return postgres


def run(quick: bool = False) -> list[Row]:
    """Measure each part on a new server."""
    divisor = 10 if quick else 1
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        with ExitStack() as stack:
            postgres = distant_server(runner, stack)
            rows = runner.run(fan_out(postgres, stack, rounds=1 if quick else 3))
        with ExitStack() as stack:
            rows += runner.run(very_wide(distant_server(runner, stack), 100_000 // divisor))
        with ExitStack() as stack:
            rows += runner.run(waiting_parents(distant_server(runner, stack)))
        with ExitStack() as stack:
            rows += runner.run(crowd(distant_server(runner, stack), 1_000_000 // divisor))
    return rows


if __name__ == "__main__":
    main(TITLE, run)
