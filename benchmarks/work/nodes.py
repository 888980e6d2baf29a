"""Whether more nodes work off a backlog faster, on PostgreSQL.

    python -m benchmarks.work.nodes [--quick] [--json]

A proxy makes each round trip take 100 ms, so that the protocol sets the pace, and not this machine. A task
sleeps for ten round trips, and each node has four threads. So a node can begin at most 40 tasks in 100 round
trips. The limit of `limited` is never reached. In `workflows`, the same function is a workflow's only step.
"""

import asyncio
import time
from contextlib import ExitStack, aclosing

from coterie import App, Node, NodeConfig, Workflow, step

from .._harness import Goal, Row, Sample, compare, loop_factory, main
from ._postgres import Postgres
from ._task_programs import repeat

TITLE = "More nodes on one queue: the pace that each keeps"
ROUND_TRIP_S = 0.1
TASK_S = 10 * ROUND_TRIP_S
THREADS = 4


class Backlog:
    """An app with one task, and its nodes, which share this process."""

    def __init__(self, kind: str, postgres: Postgres) -> None:
        self._postgres = postgres
        self._app = App(kind)
        self._nodes: list[Node] = []
        self._begun: list[float] = []
        queue = None
        if kind == "unlimited":
            queue = self._app.queue("work")
        elif kind == "limited":
            queue = self._app.queue("work", concurrency=100)

        def job() -> None:
            self._begun.append(time.monotonic())
            time.sleep(TASK_S)

        async def with_one_step() -> None:
            await step(job, key="only")

        self._job: Workflow[[], None] = self._app.task(queue=queue)(job)
        if kind == "workflows":
            self._job = self._app.workflow(with_one_step)

    async def fill(self, tasks: int) -> None:
        """Start tasks."""
        async with self._app.connect(self._postgres.server.url):
            await repeat(self._job.start, tasks)

    async def grow(self, nodes: int) -> None:
        """Start nodes until there are that many."""
        url = self._postgres.server.url
        while len(self._nodes) < nodes:
            config = NodeConfig(name=f"n{len(self._nodes)}", engine=url, http="off", threads=THREADS)
            self._nodes.append(Node(self._app, config))
            await self._nodes[-1].start()

    async def measure(self, seconds: float) -> tuple[Sample, Sample]:
        """Return the tasks that a node begins in 100 round trips, and the statements for each task."""
        await self._postgres.server.shape("client", 0, latency_s=ROUND_TRIP_S / 2)
        await asyncio.sleep(2 * TASK_S)
        before = await asyncio.to_thread(self._postgres.counts)
        self._begun.clear()
        began = time.monotonic()
        await asyncio.sleep(seconds)
        after = await asyncio.to_thread(self._postgres.counts)
        tasks = len(self._begun)
        round_trips = (time.monotonic() - began) / ROUND_TRIP_S
        await self._postgres.server.shape("client", 0)
        pace = 100 * tasks / round_trips / len(self._nodes)
        return Sample(pace), Sample((after.statements - before.statements) / tasks)

    async def aclose(self) -> None:
        """Stop the nodes."""
        await asyncio.gather(*(node.close() for node in self._nodes))


async def measure(kind: str, postgres: Postgres, sizes: list[int], seconds: float) -> list[Row]:
    """Measure one kind of queue with each number of nodes."""
    paces = {}
    statements = {}
    async with aclosing(Backlog(kind, postgres)) as backlog:
        await backlog.fill(int(sum(sizes) * THREADS * (seconds + 20) / TASK_S))
        for size in sizes:
            await backlog.grow(size)
            pace, per_task = await backlog.measure(seconds)
            paces[f"nodes: {size}"] = [pace]
            statements[f"nodes: {size}"] = [per_task]
    goal = Goal(f"nodes: {sizes[-1]}", of="nodes: 1", at_least=0.5)
    if kind == "workflows":  # Twice the nodes must give 1.8 times the throughput.
        goal = Goal("nodes: 2", of="nodes: 1", at_least=0.9)
    rows = compare(f"{kind}: tasks of a node", paces, unit="per 100 trips", goals=[goal])
    return rows + compare(f"{kind}: statements", statements, unit="per task")


def run(quick: bool = False) -> list[Row]:
    """Measure tasks without a queue, in a queue without a limit, in one with a limit, and workflows."""
    sizes = [1, 2] if quick else [1, 4, 16]
    rows = []
    with asyncio.Runner(loop_factory=loop_factory) as runner, ExitStack() as stack:
        postgres = Postgres(runner, stack, "proxy")
        for kind in ("plain", "unlimited", "limited"):
            rows += runner.run(measure(kind, postgres, sizes, 2 if quick else 10))
        rows += runner.run(measure("workflows", postgres, [1, 2], 4 if quick else 20))
    return rows


if __name__ == "__main__":
    main(TITLE, run)
