"""How many of Coterie's Python functions a run calls, from its start to its result.

    python -m benchmarks.work.python_calls [--json]

Unlike CPU time, the count does not depend on the machine, so it shows a small slowdown that timings would
hide. It includes the calls of the memory engine.
"""

from __future__ import annotations

import asyncio
import sys
from types import FrameType

from coterie import App, Workflow, step
from coterie.testing import Cluster

from .._harness import Row, figure, loop_factory, main

__all__ = ["TITLE", "run"]

TITLE = "Python calls for each run"
RUNS = 20

app = App("calls")


async def nothing() -> None:
    """Do nothing."""


job = app.task(nothing)


@app.workflow
async def checkout() -> None:
    """Take three steps, of which the last is a pivot."""
    await step(nothing)
    await step(nothing)
    await step(nothing, pivot=True)


async def count_calls(work: Workflow[[], None]) -> float:
    """Return the average number of calls for one run of `work`."""
    calls = 0

    def count(frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        if event == "call" and frame.f_globals.get("__name__", "").startswith("coterie."):
            calls += 1

    async with Cluster(app, nodes=1):
        await work()  # The first run fills caches.
        sys.setprofile(count)
        try:
            for _ in range(RUNS):
                await work()
        finally:
            sys.setprofile(None)
    return calls / RUNS


def run(quick: bool) -> list[Row]:
    """Count the calls of a task and of a workflow."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return [
            figure("an empty task", "calls", [runner.run(count_calls(job))], at_most=370),
            figure("a workflow of three steps", "calls", [runner.run(count_calls(checkout))], at_most=1100),
        ]


if __name__ == "__main__":
    main(TITLE, run)
