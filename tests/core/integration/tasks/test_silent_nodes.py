"""A node that has lost its lease, and is still at work, gets some time to finish."""

from __future__ import annotations

import asyncio
import threading

import pytest
from virtual import FaultyCluster, until, virtual

from coterie import App, step
from coterie._core.ports.context import current

pytestmark = pytest.mark.slow


def cut_off(cluster: FaultyCluster, node: str, seconds: float) -> None:
    cluster.frozen[node] = asyncio.get_running_loop().time() + seconds


@virtual
async def test_a_run_waits_for_its_second_unresponsive_node_instead_of_a_third_attempt() -> None:
    app, attempts = App("jobs"), list[int]()

    @app.task
    async def stall(number: int) -> None:
        attempts.append(number)
        cut_off(cluster, current().node, 20)
        await asyncio.sleep(20)

    async with FaultyCluster(app, nodes=3) as cluster:
        for number in range(6):
            await stall(number)
            await asyncio.sleep(60)
    assert max(map(attempts.count, attempts)) == 2


@virtual
async def test_a_run_that_has_finished_a_step_since_its_last_takeover_does_not_wait() -> None:
    app, attempts = App("jobs"), dict[str, list[float]]()

    async def silence_the_first_node(name: str) -> None:
        attempts.setdefault(name, []).append(asyncio.get_running_loop().time())
        if len(attempts[name]) == 1:
            cut_off(cluster, current().node, 200)
            await asyncio.sleep(200)

    @app.workflow
    async def work() -> None:
        await step(silence_the_first_node, "first", key="first")
        await step(silence_the_first_node, "second", key="second")

    async with FaultyCluster(app, nodes=3) as cluster:
        await work.start()
        await asyncio.sleep(150)
    [(_, first_repeat), (second_attempt, second_repeat)] = attempts.values()
    assert first_repeat <= second_attempt < second_repeat < second_attempt + 30


async def test_a_thread_is_not_repeated_while_its_node_comes_back_from_an_outage() -> None:
    app, nodes, may_end = App("jobs"), list[str](), threading.Event()

    @app.task
    def export() -> None:
        nodes.append(current().node)
        may_end.wait(20)

    async with FaultyCluster(app, nodes=2) as cluster:
        run = await export.start()
        await until(lambda: nodes)
        cut_off(cluster, nodes[0], 2.5)
        await asyncio.sleep(3)
        may_end.set()
        await run.result()
    assert len(nodes) == 1
