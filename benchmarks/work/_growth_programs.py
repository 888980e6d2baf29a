"""The workflows of `growth.py`, and the nearest ones on DBOS.

python -m benchmarks.work._growth_programs URL    answers each input line `WORKFLOW COUNT AT_ONCE` on DBOS
"""

import asyncio
import sys
from importlib import import_module
from itertools import batched
from typing import Any

from coterie import App, gather, receive, sleep, step

from ._task_programs import say

PER_GENERATION = 5000

app = App("growth")
approved = app.signal("approved", bool)


async def echo(number: int) -> int:
    """Be a step, or the function of a child."""
    return number


child = app.task(echo)


@app.task
async def quote() -> None:
    """Take as long as a call to another system."""
    await asyncio.sleep(0.05)


@app.workflow
async def steps(count: int, at_once: int) -> int:
    """Add up the results of concurrent steps."""
    return sum(await gather((step(echo, number) for number in range(count)), limit=at_once))


@app.workflow
async def children(count: int, at_once: int, total: int = 0) -> int:
    """Add up the results of children, in as many generations as that takes."""
    left = max(0, count - PER_GENERATION)
    total += sum(await gather((step(child, number) for number in range(left, count)), limit=at_once))
    if left:
        return await children.continue_as_new(left, at_once, total)
    return total


@app.workflow
async def approval() -> None:
    """Wait for a signal."""
    await receive(approved)


@app.workflow
async def reminder() -> None:
    """Wait for a timer."""
    await sleep(86400)


@app.workflow
async def parent() -> None:
    """Wait for a child."""
    await step(approval)


async def serve_dbos(url: str) -> None:
    """Run workflows on request. DBOS starts its children in turn, which is faster than with `gather`."""
    dbos: Any = import_module("dbos").DBOS
    dbos(config={"name": "growth", "system_database_url": url, "log_level": "ERROR"})
    recorded_echo = dbos.step()(echo)
    durable_echo = dbos.workflow(name="child")(echo)

    async def in_steps(numbers: tuple[int, ...]) -> list[int]:
        return list(await asyncio.gather(*map(recorded_echo, numbers)))

    async def in_children(numbers: tuple[int, ...]) -> list[int]:
        handles = [await dbos.start_workflow_async(durable_echo, number) for number in numbers]
        return [await handle.get_result() for handle in handles]

    async def add_up(way: str, count: int, at_once: int) -> int:
        compute = in_steps if way == "steps" else in_children
        return sum([sum(await compute(part)) for part in batched(range(count), at_once, strict=False)])

    workflow = dbos.workflow()(add_up)
    dbos.launch()
    say("ready")
    while line := await asyncio.to_thread(sys.stdin.readline):
        way, count, at_once = line.split()
        say(str(await workflow(way, int(count), int(at_once))))


if __name__ == "__main__":
    asyncio.run(serve_dbos(sys.argv[1]))
