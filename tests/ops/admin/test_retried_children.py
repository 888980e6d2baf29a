"""A retry of a child says what happens to its parent."""

import pytest

from coterie import App, Retry, step
from coterie._ops.admin.run_changes import retry_runs
from coterie.errors import RemoteError
from coterie.testing import Cluster


async def test_the_parent_stays_failed_until_it_is_retried_as_the_note_advises() -> None:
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
        assert "The parent parent/one stays failed. Retry it too" in str(outcome)
        await cluster.run_until_idle()
        assert str(await retry_runs(runtime, task="parent")) == "1 run"
        assert await run.result() == 7
        assert len(attempts) == 2
