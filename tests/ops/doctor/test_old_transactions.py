"""The doctor names a transaction or a replica that holds back PostgreSQL's vacuum."""

import asyncio
from contextlib import AsyncExitStack

import lab
import psycopg
import pytest
from virtual import until

from coterie import App
from coterie._ops.doctor.checks import Finding
from coterie._ops.doctor.diagnosis import diagnose
from coterie._ops.doctor.doctor import gather
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly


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


@pytest.mark.servers("postgres")
@pytest.mark.parametrize("holder", ["standby", "replication slot"])
async def test_a_replica_is_named_once_it_is_far_behind(holder: str) -> None:
    app = App("a")

    @app.task
    async def nothing() -> None:
        pass

    async def summaries() -> str:
        findings = diagnose(await gather(cluster.nodes[0].runtime))
        return "".join(each.summary for each in findings if each.check == "old_replica")

    settings = {"fsync": "off", "hot_standby_feedback": "on", "wal_receiver_status_interval": "1s"}
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(lab.start("postgres", members=3, settings=settings))
        urls = [f"postgresql://postgres@{address}/postgres" for address in server.addresses]
        primary, standby, _ = [stack.enter_context(psycopg.connect(url, autocommit=True)) for url in urls]
        cluster = await stack.enter_async_context(Cluster(app, nodes=1, lease_s=60, engine=urls[0]))
        if holder == "replication slot":
            primary.execute("SELECT pg_create_physical_replication_slot('reports')")
            standby.execute("ALTER SYSTEM SET primary_slot_name = 'reports'")
            standby.execute("SELECT pg_reload_conf()")
        standby.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        feedback = {"standby": "backend_xmin FROM pg_stat_replication"}.get(
            holder, "xmin FROM pg_replication_slots"
        )
        await until(lambda: any(map(any, primary.execute(f"SELECT {feedback}"))), every_s=0.1)
        assert await summaries() == ""

        commits = "DO $$ BEGIN FOR n IN 1..100100 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$"
        await asyncio.to_thread(primary.execute, commits)

        async def is_named() -> bool:  # The other standby is just as far behind, until its next report.
            return f"held back by the {holder} '" in await summaries()

        await until(is_named)
        standby.execute("ROLLBACK")

        async def is_cured() -> bool:
            return not await summaries()

        await until(is_cured)
