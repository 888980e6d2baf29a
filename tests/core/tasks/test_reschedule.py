"""`reschedule` moves a run that has not begun, or runs it now."""

from datetime import UTC, datetime, timedelta

import pytest
from core.runs.real_nodes import results

from coterie import App, receive
from coterie._ops.admin.run_changes import reschedule_runs
from coterie._ops.admin.run_details import show_run
from coterie.errors import Conflict, InvalidArgument
from coterie.testing import Cluster

HOUR = timedelta(hours=1)
app = App("later")
approved = app.signal("approved", bool)


@app.task
async def remind() -> str:
    return "reminded"


@app.workflow
async def approval() -> None:
    await receive(approved)


async def test_a_delayed_run_moves_with_its_limits(engine_url: str) -> None:
    async with Cluster(app, nodes=1, engine=engine_url) as cluster:
        run = await remind.options(after_s=HOUR, timeout_s=60, expires=60).start()
        await run.reschedule(after_s=3 * HOUR)
        await cluster.advance(2 * HOUR)
        assert (await run.status()).status == "scheduled"
        await cluster.advance(1.1 * HOUR)
        assert (await run.status()).status == "done"


async def test_an_operator_runs_it_now_or_later(engine_url: str) -> None:
    async with Cluster(app, nodes=1, engine=engine_url) as cluster:
        runtime = cluster.nodes[0].runtime
        now, later = [await remind.options(after_s=HOUR).start() for _ in range(2)]
        assert (await show_run(runtime, now.path)).choices[0].action == "reschedule"
        await reschedule_runs(runtime, (now.path,))
        assert await results(now) == ["reminded"]
        with pytest.raises(InvalidArgument, match="invalid time"):
            await reschedule_runs(runtime, (later.path,), at="soon")
        assert (await reschedule_runs(runtime, task="remind", at="2d")).changed == [later.path]
        await cluster.advance(47 * HOUR)
        assert (await later.status()).status == "scheduled"


async def test_a_run_that_has_begun_or_would_expire_stays_as_it_is() -> None:
    async with Cluster(app, nodes=1) as cluster:
        begun = await approval.start()
        brief = await remind.options(after_s=HOUR, expires=datetime.now(UTC) + 2 * HOUR).start()
        await cluster.run_until_idle()
        with pytest.raises(Conflict, match="has begun"):
            await begun.reschedule(after_s=HOUR)
        with pytest.raises(Conflict, match="would expire"):
            await brief.reschedule(after_s=3 * HOUR)
        await cluster.advance(1.1 * HOUR)
        assert (await brief.status()).status == "done"
