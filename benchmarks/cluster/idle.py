"""What an idle node costs on PostgreSQL, and how soon it starts a job or handles an event.

    python -m benchmarks.cluster.idle [--quick] [--json]

One node with 30 topics and 50 workflows, and default settings. Each statement is a transaction, and the
server counts those. A wait lasts from before the call of a client in another process to the first line of the
function.
"""

import asyncio
import statistics
import subprocess
import time
from collections.abc import Awaitable, Callable
from typing import Any

import asyncpg
import psutil  # type: ignore[import-untyped]
from lab import servers as lab

from .._harness import Goal, Row, Sample, compare, loop_factory, main, worker
from ._idle_node import app, topics, workflows

TITLE = "An idle node on PostgreSQL, with 30 topics and 50 workflows"
SETTLE_S = 15
"""The server reports its counts up to 10 s late."""
COUNTS = """
SELECT xact_commit + xact_rollback, numbackends - 1 FROM pg_stat_database WHERE datname = current_database()
"""


async def cost(sql: Any, node: subprocess.Popen[str], seconds: float) -> list[Row]:
    """Leave the node alone for `seconds`."""
    process = psutil.Process(node.pid)
    (before, _), used_s = await sql.fetchrow(COUNTS), sum(process.cpu_times()[:2])
    await asyncio.sleep(seconds)
    after, connections = await sql.fetchrow(COUNTS)
    used_ms = 1000 * (sum(process.cpu_times()[:2]) - used_s)
    return [
        *row("statements", Sample((after - before) / seconds), "per s", at_most=2),
        *row("connections", Sample(connections), "open", at_most=2),
        *row("CPU time", Sample(used_ms / seconds), "ms per s", at_most=5),
    ]


async def wait(node: subprocess.Popen[str], send: Callable[[float], Awaitable[object]], count: int) -> Sample:
    """Return the median of the milliseconds until the node begins with what is sent."""
    assert node.stdout
    waits_s = []
    for _ in range(count):
        await asyncio.sleep(0.4)
        await send(time.time())
        waits_s.append(float(await asyncio.to_thread(node.stdout.readline)))
    return Sample.of(statistics.median(waits_s) * 1000, waits_s)


def row(part: str, sample: Sample, unit: str, *, at_most: float) -> list[Row]:
    """Return one figure with its goal."""
    return compare(part, {"coterie": [sample]}, unit=unit, goals=[Goal("coterie", at_most=at_most)])


async def measure(*, quick: bool) -> list[Row]:
    """Measure the cost first, while no client is there."""
    count = 11 if quick else 41
    async with lab.start("postgres") as server:
        with worker("cluster._idle_node", server.url) as (node, _):
            sql = await asyncpg.connect(server.url)
            await asyncio.sleep(SETTLE_S)
            rows = await cost(sql, node, 20 if quick else 60)
            await sql.close()
            async with app.connect(server.url):
                rows += row("a job starts", await wait(node, workflows[0].start, count), "ms", at_most=10)
                rows += row("an event starts", await wait(node, topics[0].publish, count), "ms", at_most=10)
    return rows


def run(quick: bool = False) -> list[Row]:
    """Measure all parts."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(measure(quick=quick))


if __name__ == "__main__":
    main(TITLE, run)
