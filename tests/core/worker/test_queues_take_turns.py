"""The queues of a node share its threads, whatever the order of their declaration."""

import asyncio
import time

import pytest
from virtual import virtual

from coterie import App
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@virtual
async def test_each_queue_gets_threads_while_the_others_have_a_backlog() -> None:
    app, began = App("jobs"), list[str]()

    def work(queue: str, number: int) -> None:
        began.append(queue)
        time.sleep(0.1 + number / 1000)

    tasks = {name: app.task(name=name, queue=app.queue(name))(work) for name in ("first", "second")}
    tasks["default"] = app.task(name="plain")(work)
    app.queue("other")
    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        await cluster.add(queues="other")
        await cluster.stop(0)
        runs = [await task.start(name, number) for name, task in tasks.items() for number in range(150)]
        await cluster.add()
        await asyncio.gather(*(run.result() for run in runs))
    assert set(began[:140]) == set(began[140:280]) == set(tasks)
