"""A program with workflows, and a node of it as a process of its own, for `workflows.py`.

    python -m benchmarks.work._workflow_node URL rate         runs `five` for as long as each input line says
    python -m benchmarks.work._workflow_node URL hold COUNT   starts runs whose step never ends
    python -m benchmarks.work._workflow_node URL idle         says what it costs to be there

Each prints a line when it is ready.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager

import psutil  # type: ignore[import-untyped]

from coterie import App, Node, NodeConfig, now, sleep, step
from coterie._core.ports.context import CURRENT

from .._harness import Sample, loop_factory

STEPS = 5

app = App("bench")
holding: asyncio.Semaphore = asyncio.Semaphore(0)
"""Released once for each run of `held` that is in its second step on this node."""
_held: set[str] = set()
late_s: list[float] = []
"""How long after its time each `nap` went on here."""


async def nothing(number: int) -> int:
    """Do nothing, and be remembered."""
    return number


async def hold(run: str) -> None:
    """Note that the run is at work here, and never end."""
    if run not in _held:
        _held.add(run)
        holding.release()
    await asyncio.Event().wait()


async def note(due: float) -> None:
    """Note how late it is."""
    late_s.append(time.time() - due)


@app.workflow
async def five() -> int:
    """Call five steps."""
    return sum([await step(nothing, number) for number in range(STEPS)])


@app.workflow
async def held(run: str) -> None:
    """Be under way."""
    await step(nothing, 0)
    await step(hold, run)


@app.workflow
async def nap(seconds: float) -> None:
    """Sleep, and go on in time."""
    due = now().timestamp() + seconds
    await sleep(seconds)
    await step(note, due)


async def measure(turn: Callable[[], Awaitable[object]], in_flight: int, seconds: float) -> Sample:
    """Run workflows for so long; return steps per second, and how long a step takes."""
    latencies_s: list[float] = []
    began = time.perf_counter()
    end = began + seconds

    async def one_after_the_other() -> None:
        while (begun := time.perf_counter()) < end:
            await turn()
            latencies_s.append((time.perf_counter() - begun) / STEPS)

    await asyncio.gather(*(one_after_the_other() for _ in range(in_flight)))
    return Sample.of(STEPS * len(latencies_s) / (time.perf_counter() - began), latencies_s)


@asynccontextmanager
async def started(url: str) -> AsyncGenerator[Node]:
    """Run a node with the usual lease; within the block the handles work."""
    node = Node(app, NodeConfig(engine=url, http="off"))
    await node.start()
    token = CURRENT.set(node._call)
    try:
        yield node
    finally:
        CURRENT.reset(token)
        await node.close()


async def main(url: str, work: str, count: str = "0") -> None:
    """Be a node until the end of the input."""
    loop, began = asyncio.get_running_loop(), time.perf_counter()
    async with started(url):
        start_s = time.perf_counter() - began
        if work == "hold":
            await held.start_many(((str(number),) for number in range(int(count))), id=str)
            for _ in range(int(count)):
                await holding.acquire()
        elif work == "idle":
            await asyncio.sleep(3)  # Until the node has looked for work.
        memory = psutil.Process(os.getpid()).memory_info().rss
        sys.stdout.write(f"{start_s} {memory / 2**20}\n")
        sys.stdout.flush()
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            sample = await measure(five, 64, float(line))
            sys.stdout.write(f"{sample.value}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(main(*sys.argv[1:]))
