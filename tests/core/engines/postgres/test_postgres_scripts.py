"""The files in `sql/` stand on their own, and agree with the Python code."""

import os
import re
import subprocess
from pathlib import Path

import lab
import pytest
from core.runs.real_nodes import query, running
from servers import fresh_name

from coterie import App
from coterie._core.engines import postgres
from coterie._core.engines.common.commits import GRACE_S, RECONNECT_S
from coterie._core.engines.postgres.migrations import PostgresMigrations
from coterie._core.engines.postgres.scripts import in_schema, read_routines
from coterie._core.ports.run_table import RunColumns

FOLDER = Path(postgres.__file__).with_name("sql")
OBJECTS = ("SCHEMA", "ALL TABLES IN SCHEMA", "ALL SEQUENCES IN SCHEMA", "ALL ROUTINES IN SCHEMA")

app = App("shop")


@app.task
async def double(number: int) -> int:
    return 2 * number


@pytest.mark.ci
@pytest.mark.servers("postgres")
async def test_a_schema_that_psql_has_loaded_is_current_and_runs_tasks() -> None:
    files = [FOLDER / "tables.sql", *sorted(FOLDER.glob("routines/*.sql"))]
    async with lab.start("postgres", settings={"fsync": "off"}) as server:
        subprocess.run(
            [server.binary.beside("psql"), "--single-transaction", "--set=ON_ERROR_STOP=1", server.url],
            input=b"".join(file.read_bytes() for file in files),
            env=os.environ | server.binary.environment(),
            check=True,
        )
        plan = await PostgresMigrations(server.url).plan()
        assert not plan.is_empty
        assert not plan.sql
        async with running(app, server.url):
            assert await double(21) == 42


@pytest.mark.ci
@pytest.mark.servers("postgres")
async def test_a_migration_lets_the_role_of_the_nodes_call_new_routines(postgres_url: str) -> None:
    role = fresh_name("nodes")
    schema = postgres_url.partition("?schema=")[2]
    async with app.connect(postgres_url):
        pass
    for statement in (
        f"CREATE ROLE {role} LOGIN",
        *(f"GRANT ALL ON {objects} {schema} TO {role}" for objects in OBJECTS),
        "REVOKE EXECUTE ON FUNCTION record_answer FROM PUBLIC",
        f"REVOKE EXECUTE ON FUNCTION record_answer FROM {role}",
        "UPDATE meta SET routines = routines - 1",
    ):
        await query(postgres_url, statement)
    await PostgresMigrations(postgres_url).apply(print)
    async with running(app, postgres_url.replace("postgres@", f"{role}@")):
        assert await double(21) == 42


def test_only_the_name_of_the_schema_is_replaced() -> None:
    sql = "SELECT pg_notify('coterie', id) FROM coterie.runs, coterie_outbox WHERE attributes @> $1"
    expected = "SELECT pg_notify('jobs', id) FROM jobs.runs, coterie_outbox WHERE attributes @> $1"
    assert in_schema(sql, "jobs") == expected


@pytest.mark.parametrize("column", RunColumns.__struct_fields__)
def test_each_column_of_a_run_is_updated_by_both_routines(column: str) -> None:
    routines = read_routines()
    assert re.search(rf"\b{column} = excluded\.{column}\b", routines)
    assert re.search(rf"\b{column} = r\.{column}\b", routines)


def test_leases_get_the_same_grace_as_on_other_engines() -> None:
    assert f"least(p_ttl_us / 1e6, {GRACE_S}) + {RECONNECT_S})" in read_routines()
