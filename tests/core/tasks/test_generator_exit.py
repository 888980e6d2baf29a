"""`GeneratorExit` from the program's code is an ordinary failure, and uses an attempt."""

import asyncio

import pytest

from coterie import App, Retry, step
from coterie.errors import CoterieError
from coterie.testing import Cluster

TWICE = Retry(attempts=2, base_s=0.001)


@pytest.mark.parametrize("is_plain", [True, False])
@pytest.mark.parametrize("way", ["task", "task with a timeout", "step", "map"])
async def test_it_ends_the_work_after_its_attempts(way: str, is_plain: bool) -> None:
    calls = []

    def leave(number: int) -> None:
        calls.append(number)
        raise GeneratorExit

    async def leave_later(number: int) -> None:
        await asyncio.sleep(0)
        leave(number)

    app = App("shop")
    function = leave if is_plain else leave_later
    task = app.task(retry=TWICE, timeout_s=60 if way == "task with a timeout" else None)(function)

    @app.workflow
    async def flow() -> None:
        await step(function, 1, key="one", retry=TWICE)

    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        if way == "map":
            await task.map([1])
        else:
            run = await (flow.start() if way == "step" else task.start(1))
            await cluster.run_until_idle(timeout_s=3)
            with pytest.raises(CoterieError, match="GeneratorExit"):
                await run.result()
        await cluster.run_until_idle(timeout_s=3)
    assert calls == [1, 1]
