"""The doctor names a transaction that holds back PostgreSQL's vacuum."""

from __future__ import annotations

import psycopg
import pytest

from coterie import App
from coterie._ops.doctor.checks import Finding
from coterie._ops.doctor.diagnosis import diagnose
from coterie._ops.doctor.doctor import gather
from coterie.testing import Cluster

pytestmark = pytest.mark.slow


async def findings_after(cluster: Cluster, seconds: float) -> list[Finding]:
    """Add `seconds` to the age that the server reports, because its clock cannot be moved."""
    facts = await gather(cluster.nodes[0].runtime)
    oldest = facts.oldest_transaction
    if oldest is not None:
        facts.oldest_transaction = oldest._replace(age_s=oldest.age_s + seconds)
    return [each for each in diagnose(facts) if each.check == "old_transaction"]


@pytest.mark.servers("postgres")
@pytest.mark.parametrize(
    "statement",
    ["BEGIN; SELECT pg_current_xact_id()", "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1"],
    ids=["writer", "snapshot"],
)
async def test_a_transaction_is_named_after_an_hour_until_it_ends(postgres_url: str, statement: str) -> None:
    app = App("a")

    @app.task
    async def nothing() -> None:
        pass

    url = postgres_url.partition("?")[0]
    async with (
        await psycopg.AsyncConnection.connect(url, autocommit=True, application_name="report") as session,
        Cluster(app, nodes=1, lease_s=60, engine=postgres_url) as cluster,
    ):
        await session.execute(statement)
        name = f"process {session.info.backend_pid} of the user postgres"
        assert await findings_after(cluster, 3000) == []
        [finding] = await findings_after(cluster, 3600)
        assert f"{name} (report, idle in transaction)" in finding.summary
        await session.execute("ROLLBACK")
        assert not [each for each in await findings_after(cluster, 3600) if name in each.summary]
