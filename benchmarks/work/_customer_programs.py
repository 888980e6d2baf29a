"""The workers of `customers.py`. Each answers an input line `TASKS KEYS` once it has started and done them.

python -m benchmarks.work._customer_programs SYSTEM URL [RATE]
"""

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import Any

from coterie import App, Node, NodeConfig

from .._harness import loop_factory
from ._task_programs import say

IN_FLIGHT = 32
_done = threading.Semaphore(0)


async def job() -> None:
    """Do nothing, and count that."""
    _done.release()


def _wait_for(tasks: int) -> None:
    for _ in range(tasks):
        _done.acquire()


async def serve(start: Callable[[str], Awaitable[object]]) -> None:
    """Answer the input lines. `start` starts a task with a key."""

    async def start_each(numbers: range, keys: int) -> None:
        for number in numbers:
            await start(f"active-{number % keys}")

    say("ready")
    while line := await asyncio.to_thread(sys.stdin.readline):
        tasks, keys = map(int, line.split())
        await asyncio.gather(
            *(start_each(range(first, tasks, IN_FLIGHT), keys) for first in range(IN_FLIGHT))
        )
        await asyncio.to_thread(_wait_for, tasks)
        say("done")


def declare(**limits: Any) -> tuple[App, Any, Any]:
    """Return the app, its queue and its task."""
    app = App("customers")
    queue = app.queue("syncs", **limits)
    return app, queue, app.task(queue=queue, name="job")(job)


async def coterie(url: str, rate: str = "") -> None:
    """Be a node. Without a rate, its queue has only a limit that the previous release knows too."""
    app, _, task = declare(per_key_per_s=float(rate)) if rate else declare(per_key=4)
    node = Node(app, NodeConfig(engine=url, http="off"))
    await node.start()
    try:
        async with app.connect(url):
            await serve(lambda key: task.options(key=key).start())
    finally:
        await node.close()


async def dbos(url: str, rate: str) -> None:
    """Be a worker of DBOS, whose queue limits the rate of each partition."""
    module: Any = import_module("dbos")
    module.DBOS(config={"name": "customers", "system_database_url": url, "log_level": "ERROR"})
    workflow = module.DBOS.workflow(name="job")(job)
    module.DBOS.launch()
    limiter = {"limit": int(rate), "period": 1}
    queue = await asyncio.to_thread(module.DBOS.register_queue, "syncs", partition_limiter=limiter)

    async def start(key: str) -> None:
        with module.SetEnqueueOptions(queue_partition_key=key):
            await queue.enqueue_async(workflow)

    await serve(start)


if __name__ == "__main__":
    system: Callable[..., Any] = coterie if sys.argv[1] == "coterie" else dbos
    asyncio.run(system(*sys.argv[2:]), loop_factory=loop_factory)
