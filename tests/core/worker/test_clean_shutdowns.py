"""A node that was told to stop has not died, so its shutdown does not count against its runs."""

import asyncio
import threading

import pytest
from virtual import FaultyCluster, until, virtual

from coterie import App
from coterie._core.ports.store import Commit
from coterie.errors import Cancelled, Unavailable
from coterie.testing import Cluster

SHUTDOWNS = 22
"""More than the deaths that a step may cause, and more than the takeovers that a run may have."""


@pytest.mark.ci
@pytest.mark.parametrize("drains", [True, False])
@virtual
async def test_a_long_task_outlasts_many_deployments(*, drains: bool) -> None:
    app, attempts = App("jobs"), list[None]()

    @app.task
    async def export() -> int:
        attempts.append(None)
        if len(attempts) <= SHUTDOWNS:
            await asyncio.Event().wait()
        return len(attempts)

    async with Cluster(app, nodes=1) as cluster:
        run = await export.start()
        for count in range(SHUTDOWNS):
            await until(lambda count=count: len(attempts) > count)
            if drains:
                await cluster.nodes[0].drain(0.5)
            await cluster.nodes[0].close()
            await cluster.stop(0)
            await cluster.add()
        assert await export.handle(run.id).result() == SHUTDOWNS + 1


@pytest.mark.ci
@virtual
async def test_a_task_whose_thread_is_still_running_outlasts_many_deployments() -> None:
    app, attempts, may_end = App("jobs"), list[None](), threading.Event()

    @app.task
    def export() -> int:
        attempts.append(None)
        if len(attempts) <= 6:
            may_end.wait()
        return len(attempts)

    async with Cluster(app, nodes=1) as cluster:
        run = await export.start()
        try:
            for count in range(6):
                await until(lambda count=count: len(attempts) > count)
                await cluster.stop(0)
                await cluster.add()
            assert await export.handle(run.id).result() == 7
        finally:
            may_end.set()


@pytest.mark.parametrize("response", ["late", "lost"])
@virtual
async def test_a_claim_that_is_in_flight_at_a_shutdown_fails_no_task(response: str) -> None:
    app = App("jobs")
    attempts: list[None] = []
    is_claimed = asyncio.Event()

    @app.task(crashed="fail")
    async def send() -> None:
        attempts.append(None)

    async def delay_the_response(commit: Commit) -> int:
        revision = await apply(commit)
        if not is_claimed.is_set() and any("/runs/own/" in put.key for put in commit.puts):
            is_claimed.set()
            await asyncio.sleep(1)
            if response == "lost":
                raise Unavailable("the connection was lost")
        return revision

    async with FaultyCluster(app, nodes=1) as cluster:
        apply = cluster.store.commit
        cluster.store.commit = delay_the_response
        run = await send.options(after_s=1).start()
        await is_claimed.wait()
        await cluster.stop(0)
        await cluster.add()
        await send.handle(run.id).result()
    assert len(attempts) == 1


@virtual
async def test_a_run_that_is_cancelled_on_a_draining_node_ends_at_once() -> None:
    app = App("jobs")

    @app.task
    async def export() -> None:
        await asyncio.Event().wait()

    async with Cluster(app, nodes=2) as cluster:
        await export.start()  # It keeps the first node draining.
        run = await export.start()
        await asyncio.sleep(1)
        stopping = asyncio.create_task(cluster.stop(0))
        await asyncio.sleep(1)
        await export.handle(run.id).cancel()
        with pytest.raises(Cancelled):
            await asyncio.wait_for(export.handle(run.id).result(), 1)
        await stopping
