"""`run_until_idle` does not wait out backoffs, and its timeout says why runs are still open."""

import asyncio
from collections import Counter

import pytest
from virtual import on_cluster

from coterie import App, Retry, current_run, step
from coterie.errors import DeadlineExceeded
from coterie.testing import Cluster

app = App("backoffs")
attempts = Counter[str]()


async def fail() -> None:
    attempts[current_run().id] += 1
    raise KeyError("vat")


task = app.task(fail)


@app.workflow
async def with_a_step() -> None:
    await step(fail)


@app.workflow
async def with_a_child() -> None:
    await step(task.options(id="child"))


@app.task(retry=Retry(base_s=3600))
async def fail_and_hang() -> None:
    if current_run().attempt == 1:
        raise KeyError("vat")
    await asyncio.sleep(60)


@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_ten_attempts_need_no_time_and_a_delay_is_kept(cluster: Cluster) -> None:
    attempts.clear()
    runs = [
        await task.options(id="task").start(),
        await with_a_step.options(id="step").start(),
        await with_a_child.start(),
    ]
    await task.options(id="later", after_s=600).start()
    await cluster.run_until_idle(timeout_s=1)
    assert attempts == {"task": 10, "step": 10, "child": 10}
    assert [(await run.status()).status for run in runs] == ["failed"] * 3


@on_cluster(app, needs_virtual_time=True)
async def test_the_timeout_names_the_run_and_its_last_error(cluster: Cluster) -> None:
    await fail_and_hang.options(id="a").start()
    with pytest.raises(DeadlineExceeded, match=r"fail_and_hang/a is running on .*KeyError: 'vat'"):
        await cluster.run_until_idle(timeout_s=1)
