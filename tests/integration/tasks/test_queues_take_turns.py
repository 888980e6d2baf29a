"""The queues of a node share its threads, whatever the order of their declaration."""

from __future__ import annotations

import asyncio
import time

import pytest

from coterie import App
from coterie.testing import Cluster


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 4])
async def test_each_queue_gets_threads_while_the_others_have_a_backlog(threads: int) -> None:
    app, began = App("jobs"), list[str]()

    def work(queue: str, number: int) -> None:
        began.append(queue)
        time.sleep(0.002)

    tasks = {name: app.task(name=name, queue=app.queue(name))(work) for name in ("first", "second")}
    tasks["default"] = app.task(name="plain")(work)
    app.queue("other")
    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        await cluster.add(queues="other")
        await cluster.stop(0)
        runs = [await task.start(name, number) for name, task in tasks.items() for number in range(40)]
        await cluster.add(threads=threads)
        await asyncio.gather(*(run.result() for run in runs))
    assert set(began[:40]) == set(began[40:80]) == set(tasks)
