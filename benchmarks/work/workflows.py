"""Workflows: what it costs to remember their steps, and recovery time.

    python -m benchmarks.work.workflows [--quick] [--json]

`five steps`: workflows of five steps that do nothing, one at a time and 64 in flight, on SQLite and on
PostgreSQL. `raw` makes the fewest commits that could do by hand: six for five steps, one after the other.
`make bench` installs DBOS, Restate and Temporal's development server. The last two keep their own files, so
they are compared with SQLite. `two nodes`: two processes with 64 workflows in flight each.

`pending`: a node with 10,000 active runs on SQLite is killed, and another node continues all of them.
`sleeping`: a file with 100,000 runs that sleep for a day and a million ended ones, against an empty file: the
start-up time of a node, its memory, and how late it wakes a run after a sleep of 11 s. The ended runs are
copies of a real one, because running them all would take ten minutes.
"""

import asyncio
import sqlite3
import subprocess
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from tempfile import TemporaryDirectory
from typing import Any

from lab import servers as lab

from coterie._core.node.engines import open_engine
from coterie._core.ports.store import Commit, Put
from coterie._core.system import SystemClock, SystemEntropy
from coterie.testing import Cluster

from .._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns, worker
from . import _workflow_node as program
from ._workflow_peers import installed_peers

TITLE = "Workflows: steps a second, and recovery time"
COMMITS = program.STEPS + 1
TIMES_DBOS = {"sqlite": 35, "postgres": 10}
WORKER = "work._workflow_node"

Turn = Callable[[], Awaitable[object]]


async def open_raw(url: str, stack: AsyncExitStack) -> Turn:
    """Return what makes the commits of a workflow by hand."""
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    stack.push_async_callback(engine.close)
    store: Any = engine.store
    entropy = SystemEntropy()

    async def turn() -> None:
        key = entropy.identifier()
        for number in range(COMMITS):
            await store.commit(Commit((Put(f"bench/{key}/{number}", b"x" * 40),)))

    return turn


async def open_coterie(url: str, stack: AsyncExitStack) -> Turn:
    """Return what runs a workflow on a node."""
    await stack.enter_async_context(Cluster(program.app, nodes=1, engine=url, lease_s=10))
    return program.five


@asynccontextmanager
async def opened(engine: str, url: str) -> AsyncGenerator[dict[str, Turn]]:
    """Open all candidates at `url`, in which `NAME` stands for the name of each."""
    openers = {"raw": open_raw, "coterie": open_coterie, **installed_peers(engine)}
    async with AsyncExitStack() as stack:
        yield {name: await opener(url.replace("NAME", name), stack) for name, opener in openers.items()}


def five_steps(runner: asyncio.Runner, engine: str, url: str, *, quick: bool) -> list[Row]:
    """Measure with one workflow in flight, and with 64."""
    rows: list[Row] = []
    rounds, seconds = (1, 1.0) if quick else (3, 1.5)
    place = opened(engine, url)
    turns = runner.run(place.__aenter__())
    try:
        for in_flight in (1, 64):
            candidates = {
                name: (lambda turn=turn, count=in_flight: runner.run(program.measure(turn, count, seconds)))
                for name, turn in turns.items()
            }
            samples = take_turns(candidates, rounds=rounds)
            factors = {"dbos": TIMES_DBOS[engine]} if in_flight > 1 else {}
            peers = [name for name in turns if name not in {"raw", "coterie"}]
            goals = [Goal("coterie", of=name, at_least=factors.get(name, 1)) for name in peers]
            rows += compare(f"{engine}: five steps", samples, in_flight=in_flight, goals=goals)
    finally:
        runner.run(place.__aexit__(None, None, None))
    return rows


def nodes(url: str, *, quick: bool) -> list[Row]:
    """Compare the steps of two nodes with those of one."""
    with worker(WORKER, url, "rate") as (first, _), worker(WORKER, url, "rate") as (second, _):

        def together(*processes: subprocess.Popen[str]) -> Sample:
            for process in processes:
                assert process.stdin
                process.stdin.write("1.5\n")
                process.stdin.flush()
            return Sample(sum(float(process.stdout.readline()) for process in processes if process.stdout))

        candidates = {"one node": lambda: together(first), "two nodes": lambda: together(first, second)}
        samples = take_turns(candidates, rounds=1 if quick else 3)
    goals = [Goal("two nodes", of="one node", at_least=1.0)]
    return compare("postgres: five steps", samples, in_flight=64, goals=goals)


def pending(runner: asyncio.Runner, url: str, count: int) -> list[Row]:
    """Kill a node, and wait until another one has begun the step again that each of its runs was in."""

    async def take_over(process: subprocess.Popen[str]) -> float:
        async with program.started(url):
            await asyncio.sleep(1)
            began = time.perf_counter()
            process.kill()
            for _ in range(count):
                await program.holding.acquire()
            return time.perf_counter() - began

    with worker(WORKER, url, "hold", str(count)) as (process, _):
        sample = Sample(runner.run(take_over(process)))
    goals = [Goal("coterie", at_most=10)]
    return compare(f"sqlite: {count:,} pending runs recover", {"coterie": [sample]}, unit="s", goals=goals)


def copy_run(path: str, id_: str, copies: int) -> None:
    """Copy all entries of a run to other keys, directly in a SQLite file."""
    with closing(sqlite3.connect(path)) as file, file:
        for entry in file.execute("SELECT * FROM kv WHERE instr(key, ?)", (id_,)).fetchall():
            file.execute(
                "WITH RECURSIVE copy(number) AS (SELECT 1 UNION ALL SELECT number + 1 FROM copy LIMIT ?1) "
                "INSERT INTO kv SELECT replace(?3, ?2, printf('%08d', number)), ?4, ?5, ?6 FROM copy",
                (copies, id_, *entry),
            )


def sleeping(runner: asyncio.Runner, empty: str, full: str, count: int) -> list[Row]:
    """Compare a node on an empty file with one beside runs that sleep or have ended; let some runs wake."""

    async def fill() -> None:
        async with program.started(full):
            await program.nap.start_many(((float(each),) for each in range(count)), id=str, after_s=86400)
            await program.five.options(id="original").run()

    async def wake() -> Sample:
        async with program.started(full):
            naps = []
            for _ in range(50):
                naps.append(await program.nap.start(11.0))
                await asyncio.sleep(0.02)
            await asyncio.gather(*(nap.result() for nap in naps))
        late_ms = [each * 1000 for each in program.late_s]
        return Sample.of(sorted(late_ms)[len(late_ms) // 2], program.late_s)

    def idle(url: str) -> tuple[Sample, Sample]:
        with worker(WORKER, url, "idle") as (_, told):
            start_s, memory_mib = map(float, told.split())
        return Sample(start_s * 1000), Sample(memory_mib)

    runner.run(fill())
    copy_run(full.removeprefix("sqlite:///"), "original", 10 * count)
    found = {"empty": [idle(empty) for _ in range(3)], "full": [idle(full) for _ in range(3)]}
    rows: list[Row] = []
    for place, (part, unit, at_most) in enumerate((("start of a node", "ms", 1.5), ("memory", "MiB", 1.1))):
        samples = {name: [both[place] for both in each] for name, each in found.items()}
        rows += compare(
            f"sqlite, {count:,} sleep, {10 * count:,} ended: {part}",
            samples,
            unit=unit,
            goals=[Goal("full", of="empty", at_most=at_most)],
        )
    goals = [Goal("coterie", at_most=50)]
    late = {"coterie": [runner.run(wake())]}
    return rows + compare(f"sqlite, {count:,} sleep: one wakes late by", late, unit="ms", goals=goals)


def run(quick: bool = False) -> list[Row]:
    """Measure all parts."""
    with asyncio.Runner(loop_factory=loop_factory) as runner, TemporaryDirectory() as folder:
        sqlite = f"sqlite:///{folder}"
        rows = five_steps(runner, "sqlite", f"{sqlite}/NAME.db", quick=quick)
        cluster = lab.start("postgres")
        runner.run(cluster.__aenter__())
        try:
            rows += five_steps(runner, "postgres", cluster.url, quick=quick)
            rows += nodes(cluster.url, quick=quick)
        finally:
            runner.run(cluster.__aexit__(None, None, None))
        rows += pending(runner, f"{sqlite}/pending.db", 1000 if quick else 10_000)
        rows += sleeping(runner, f"{sqlite}/empty.db", f"{sqlite}/full.db", 5000 if quick else 100_000)
    return rows


if __name__ == "__main__":
    main(TITLE, run)
