"""The example of a service with many customers does what its guide says, also while nodes die."""

import asyncio
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from coterie.testing import Cluster, run_workflow

sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))

import customers
from customers import app, approved, summaries, sync, syncs

pytestmark = pytest.mark.ci


async def test_the_program_runs(capsys: pytest.CaptureFixture[str]) -> None:
    await customers.main()
    assert "['The contacts of acme', 'The contacts of bolt']" in capsys.readouterr().out


async def test_pending_approvals_hold_up_no_other_customer() -> None:
    async with Cluster(app, nodes=1) as cluster:
        runs = [await sync.options(key=str(number)).start(str(number)) for number in range(9)]
        await cluster.advance(60)
        await runs[-1].signal(approved, True)
        assert await runs[-1].result() == "published"
        await cluster.advance(timedelta(days=3))
        assert {await run.result() for run in runs[:-1]} == {"dropped"}


async def test_a_customer_without_tokens_waits_for_its_budget_alone() -> None:
    async with Cluster(app, nodes=1) as cluster:
        text = "x" * 600
        _, over, other = [await customers.summarize.options(key=key).start(key, text) for key in "aab"]
        await cluster.advance(timedelta(hours=4))
        assert [(await run.status()).status for run in (over, other)] == ["running", "done"]
        await cluster.advance(timedelta(hours=1))
        assert (await over.status()).status == "done"


async def test_a_plan_changes_the_limits_and_the_schedule() -> None:
    async with Cluster(app, nodes=1) as cluster:
        await customers.set_plan("acme", "pro")
        assert (await syncs.key_limits("acme")).concurrency == 3
        await customers.set_plan("acme", "free", hour=5)
        assert (await syncs.key_limits("acme")).concurrency is None
        await cluster.advance(timedelta(days=1))
        [run] = await app.runs(task="sync").find()
        assert (run.attributes, run.id[-9:]) == ({"plan": "free"}, "05:00:00Z")


async def test_a_sync_survives_a_crash_at_every_write() -> None:
    async def check() -> None:
        assert await summaries.get("acme") == "The contacts of acme"

    starter = sync.options(key="acme")
    assert await run_workflow(app, starter, "acme", signals=[(approved, True)], check=check) == "published"


async def test_webhooks_keep_their_order_and_the_latest_settings_win_while_nodes_die() -> None:
    async with Cluster(app, nodes=3, engine="sqlite") as cluster:
        for number in range(30):
            for customer in "ab":
                await customers.on_webhook(customer, str(number), str(number))
                await customers.on_settings_saved(customer, str(number))
            if number % 10 == 5:
                await cluster.kill(1)
                await cluster.add()
            await asyncio.sleep(0)
        await cluster.advance(10)
        for customer in "ab":
            assert await customers.events.get(customer) == [str(number) for number in range(30)]
            assert await customers.indexes.get(customer) == "29"
