"""A migration that changes tables holds up no work, names what it waits for, and survives an interruption.

The current release adds no column or index to its tables, so these tests add what a later one might.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import psycopg
import pytest
import servers
from releases import execute, execute_with_psql

from coterie import App
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.engines.postgres.migrations import PostgresMigrations
from coterie._core.engines.postgres.scripts import ROUTINES_REVISION
from coterie.testing import Cluster

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres", "pgbouncer")]

COLUMN = "ALTER TABLE coterie.run_rows ADD COLUMN IF NOT EXISTS later text;"
INDEX = "CREATE INDEX CONCURRENTLY IF NOT EXISTS run_rows_later ON coterie.run_rows (ended);"

app = App("shop")


@app.task
async def double(number: int) -> int:
    return 2 * number


class Site:
    """A running app whose schema is one revision behind. `url` leads to it directly, or through a pooler."""

    def __init__(self, direct_url: str, url: str) -> None:
        self.server, _, self.schema = direct_url.partition("?schema=")
        self.url = url
        self.reports: asyncio.Queue[str] = asyncio.Queue()

    def migrate(self, additions: str) -> asyncio.Task[None]:
        return asyncio.create_task(PostgresMigrations(self.url, additions).apply(self.reports.put_nowait))

    async def wait_for_report(self, text: str) -> None:
        while text not in await self.reports.get():
            pass

    @asynccontextmanager
    async def open_transaction(self) -> AsyncIterator[int]:
        """Hold the lock that a request has after `db.start`, and yield the id of its server process."""
        async with await psycopg.AsyncConnection.connect(self.server) as request:
            await request.execute(f"LOCK {self.schema}.run_rows IN ROW EXCLUSIVE MODE")
            yield request.info.backend_pid

    def value(self, query: str) -> object:
        with psycopg.connect(self.server, options=f"-csearch_path={self.schema}") as connection:
            return connection.execute(query).fetchone()[0]

    @property
    def has_valid_index(self) -> object:
        return self.value("SELECT indisvalid FROM pg_index WHERE indexrelid = 'run_rows_later'::regclass")


@pytest.fixture(params=["direct", "pooled"])
async def site(request: pytest.FixtureRequest, postgres_url: str) -> AsyncIterator[Site]:
    url = postgres_url
    if request.param == "pooled":
        url = f"postgresql://postgres@{servers.pooler().address}/{postgres_url.rpartition('/')[2]}"
    async with Cluster(app, nodes=1, lease_s=30, engine=postgres_url):
        execute(postgres_url, "UPDATE meta SET routines = 3")
        yield Site(postgres_url, url)


@pytest.mark.parametrize("addition", [COLUMN, INDEX], ids=["column", "index"])
async def test_work_continues_while_a_migration_waits_for_the_transaction_that_it_names(
    site: Site, addition: str
) -> None:
    async with site.open_transaction() as pid:
        migrating = site.migrate(addition)
        await site.wait_for_report(
            f"the transaction of process {pid} (postgres, idle in transaction, open for"
        )
        for number in range(20):
            assert await (await double.start(number)).result() == 2 * number
        assert not migrating.done()
    await migrating
    assert site.value("SELECT routines FROM meta") == ROUTINES_REVISION
    assert await double(1) == 2


@pytest.mark.parametrize("server_goes_on", [False, True])
async def test_an_interrupted_index_is_completed_by_the_next_migration(
    site: Site, server_goes_on: bool
) -> None:
    builder = "FROM pg_stat_progress_create_index WHERE index_relid = 'run_rows_later'::regclass"
    async with site.open_transaction() as pid:
        interrupted = site.migrate(INDEX)
        await site.wait_for_report(f"process {pid} ")
        if not server_goes_on:
            site.value(f"SELECT pg_terminate_backend(pid, 60000) {builder}")
            await cancel_and_wait([interrupted])
        assert not site.has_valid_index
        assert site.value("SELECT routines FROM meta") == 3
        migrating = site.migrate(INDEX + COLUMN)
        await site.wait_for_report("is building the index" if server_goes_on else f"process {pid} ")
    await asyncio.gather(migrating, *([interrupted] if server_goes_on else []))
    assert site.has_valid_index
    assert site.value("SELECT count(later) FROM run_rows") == 0


async def test_the_script_for_an_administrator_also_replaces_an_unusable_index(site: Site) -> None:
    script = (await PostgresMigrations(site.url, COLUMN + INDEX).plan()).sql
    direct = f"{site.server}?schema={site.schema}"
    execute(direct, "CREATE INDEX run_rows_later ON run_rows (ended)")
    execute(direct, "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'run_rows_later'::regclass")
    await asyncio.to_thread(execute_with_psql, site.server, script)
    assert site.has_valid_index
    assert site.value("SELECT routines FROM meta") == ROUTINES_REVISION
