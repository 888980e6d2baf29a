"""Replaying a long workflow: how long it takes, and how long it keeps the node from doing anything else.

    python -m benchmarks.work.replay [--quick] [--json]

A workflow makes 10,000 steps on SQLite and waits for a signal. A new node then replays it and ends it.
`longest stall` is the most CPU time that the node's event loop spends between two turns of another task.
`runs show` reads an open run of 1,000 steps, with the arguments and the result of each.
"""

import asyncio
import time
from dataclasses import dataclass
from tempfile import TemporaryDirectory

from coterie import App, receive, step
from coterie._ops.admin.run_details import run_output, run_values, show_run
from coterie.testing import Cluster

from .._harness import Row, figure, loop_factory, main

TITLE = "Replaying 10,000 steps"
STEPS = 10_000

app = App("replay")
approved = app.signal("approved", bool)
is_imported = app.query("is_imported", bool)


@dataclass
class Customer:
    number: int
    name: str


async def store(customer: Customer) -> Customer:
    return customer


@app.workflow
async def import_customers(steps: int = STEPS) -> bool:
    for number in range(steps):
        await step(store, Customer(number, f"customer {number}"))
    is_imported.set(True)
    return await receive(approved)


async def measure(engine: str) -> tuple[float, float]:
    """Return the CPU time of the replay and that of its longest stall, in milliseconds."""
    async with Cluster(app, nodes=1, lease_s=60, engine=engine):
        handle = await import_customers.start()
        while not await handle.query(is_imported):  # noqa: ASYNC110 - the run is in the engine
            await asyncio.sleep(0.1)

    async def continue_on_new_node() -> None:
        async with Cluster(app, nodes=1, lease_s=60, engine=engine):
            await handle.signal(approved, True)
            await handle.result()

    task = asyncio.create_task(continue_on_new_node())
    began = time.thread_time()
    longest_s = 0.0
    while not task.done():
        before = time.thread_time()
        await asyncio.sleep(0.001)
        longest_s = max(longest_s, time.thread_time() - before)
    task.result()
    return 1000 * (time.thread_time() - began), 1000 * longest_s


async def measure_show(engine: str) -> float:
    """Return the CPU time of the queries of `runs show`, in milliseconds."""
    async with Cluster(app, nodes=1, lease_s=60, engine=engine) as cluster:
        handle = await import_customers.options(id="shown").start(1000)
        while not await handle.query(is_imported):  # noqa: ASYNC110 - the run is in the engine
            await asyncio.sleep(0.1)
        began = time.process_time()
        for query in (show_run, run_values, run_output):
            await query(cluster.nodes[0].runtime, "import_customers/shown")
        return 1000 * (time.process_time() - began)


def run(quick: bool = False) -> list[Row]:
    """Measure one replay, or three."""
    with asyncio.Runner(loop_factory=loop_factory) as runner, TemporaryDirectory() as folder:
        samples = [runner.run(measure(f"sqlite:///{folder}/{n}.db")) for n in range(1 if quick else 3)]
        shown = [runner.run(measure_show(f"sqlite:///{folder}/shown-{n}.db")) for n in range(len(samples))]
    return [
        figure("whole replay", "CPU-ms", [total for total, _ in samples]),
        figure("longest stall", "CPU-ms", [stall for _, stall in samples], at_most=100),
        figure("runs show, 1,000 steps", "CPU-ms", shown, at_most=1000),
    ]


if __name__ == "__main__":
    main(TITLE, run)
