"""How long a task waits when nodes share only the engine, and keep their default settings.

    python -m benchmarks.cluster.containers [--quick] [--json]

Real processes without peers. One table has the time until one of two idle nodes begins a task. The other has
the time until a task begins again after its node got SIGKILL. For nodes with peers, see `crashes.py`.
"""

import asyncio
import os
import random
import signal
import sys
import tempfile
import time
from pathlib import Path

import lab
from lab.servers.pooler import Pooler

from coterie import App

from .._harness import Goal, Row, Sample, compare, loop_factory, main, start_node

TITLE = "Waiting for an idle node, and for the takeover from a killed node, without peers"
BEGIN_GOALS_S = {"sqlite": 0.2, "postgres": 0.2, "pgbouncer": 1.0}
TAKEOVER_GOALS_S = {"sqlite": 1.0, "postgres": 10.0, "pgbouncer": 32.0}

app = App("containers")


@app.task
async def began_at() -> float:
    return time.time()


@app.task
async def kill_the_first_node(path: str) -> float:
    """Return the seconds between the first attempt, which kills its node, and the second."""
    mark = Path(path)
    if not mark.exists():
        mark.write_text(str(time.time()))
        os.kill(os.getpid(), signal.SIGKILL)
    return time.time() - float(mark.read_text())


async def measure(url: str, rounds: int) -> tuple[list[Sample], list[Sample]]:
    """Return the samples of the wait for an idle node, and those of the takeover."""
    begins = []
    takeovers = []
    nodes = [await start_node("benchmarks.cluster.containers:app", url)]
    try:
        async with app.connect(url):
            for _ in range(rounds):
                nodes.append(await start_node("benchmarks.cluster.containers:app", url))
                for _ in range(3):
                    await asyncio.sleep(4 + random.random())  # Until the nodes poll at their slowest rate.
                    started = time.time()
                    begins.append(Sample(await began_at() - started))
                with tempfile.TemporaryDirectory() as folder:
                    takeovers.append(Sample(await kill_the_first_node(f"{folder}/killed")))
    finally:
        for node in nodes:
            if node.returncode is None:
                node.kill()
            await node.wait()
    return begins, takeovers


async def on_engines(rounds: int) -> list[Row]:
    begins = {}
    takeovers = {}
    with tempfile.TemporaryDirectory() as folder:
        async with lab.start("postgres") as server, Pooler(server.addresses[0], size=20) as pooler:
            urls = {
                "sqlite": f"sqlite:///{folder}/containers.db",
                "postgres": server.url,
                "pgbouncer": f"postgresql://postgres@{pooler.address}/coterie?schema=pooled",
            }
            for name, url in urls.items():
                begins[name], takeovers[name] = await measure(url, rounds)
    return [*_rows("begin", begins, BEGIN_GOALS_S), *_rows("takeover", takeovers, TAKEOVER_GOALS_S)]


def _rows(name: str, samples: dict[str, list[Sample]], goals_s: dict[str, float]) -> list[Row]:
    goals = [Goal(engine, at_most=seconds) for engine, seconds in goals_s.items()]
    return compare(name, samples, in_flight=1, unit="s", goals=goals)


def run(quick: bool = False) -> list[Row]:
    """Start tasks and kill nodes on each engine."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(on_engines(1 if quick else 3))


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
