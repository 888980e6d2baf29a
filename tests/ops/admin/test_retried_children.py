"""A retry by a filter passes over failed children."""

import pytest

from coterie import App, Retry, step
from coterie._ops.admin.run_changes import retry_runs
from coterie.errors import RemoteError
from coterie.testing import Cluster


async def test_only_the_retry_of_its_parent_continues_a_child() -> None:
    app = App("family")
    attempts = []

    @app.task(retry=Retry(attempts=1))
    async def child() -> int:
        attempts.append("child")
        if len(attempts) == 1:
            raise OSError("down")
        return 7

    @app.workflow
    async def parent() -> int:
        return await step(child)

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await parent.options(id="one").start()
        with pytest.raises(RemoteError):
            await run.result()
        outcome = await retry_runs(runtime, task="child")
        assert str(outcome).startswith("0 runs. Failed children were passed over")
        await cluster.run_until_idle()
        assert (await retry_runs(runtime, all_=True)).changed == ["parent/one"]
        assert await run.result() == 7
        assert len(attempts) == 2
