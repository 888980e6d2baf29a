"""The procedure for appends to one partition does what the general one does."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import asyncpg
import pytest
from lab import servers as lab
from postgres_tools import QUICK, engine_at

from coterie._core.engines.postgres.log import (
    _APPEND,
    _APPEND_HERE,
    PendingAppend,
    pack_appends,
    pack_single_partition,
)
from coterie._core.engines.postgres.scripts import in_schema

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

TABLES = {
    "answers": "batch, codes, numbers",
    "bounds": "topic, partition, first, next",
    "records": "topic, partition, number, record",
}


@dataclass
class Database:
    """A schema for each way, and the number of the next batch."""

    connection: Any
    url: str
    batch: int = 0

    async def ask(self, schema: str, statement: str, values: tuple[Any, ...]) -> tuple[Any, ...]:
        [row] = await self.connection.fetch(in_schema(statement, schema), schema, self.batch, *values)
        return tuple(row)

    async def both(self, short: tuple[str, Any], general: tuple[str, Any]) -> tuple[Any, ...]:
        """Do a batch in both ways, on a schema each; return what both answer."""
        self.batch += 1
        answers = [await self.ask("short", *short), await self.ask("general", *general)]
        assert answers[0] == answers[1]
        return answers[0]

    async def everything(self, schema: str) -> dict[str, list[Any]]:
        return {
            table: await self.connection.fetch(f"SELECT {columns} FROM {schema}.{table} ORDER BY 1, 2")
            for table, columns in TABLES.items()
        }


@pytest.fixture
async def database() -> AsyncIterator[Database]:
    async with lab.start("postgres", settings={**QUICK, "fsync": "off"}) as cluster:
        connection = await asyncpg.connect(cluster.url)
        for schema in ("short", "general"):
            async with engine_at(cluster.url, schema=schema) as engine:
                await engine.log.create("topic", 2)
            await connection.execute(f"INSERT INTO {schema}.sessions VALUES ('{schema}', now())")
        yield Database(connection, cluster.url)
        await connection.close()


async def test_the_single_partition_fast_path_matches_the_general_append(database: Database) -> None:
    async def append(*appends: PendingAppend) -> tuple[Any, ...]:
        here = pack_single_partition(appends)
        assert here is not None
        return await database.both((_APPEND_HERE, here), (_APPEND, pack_appends(appends)))

    assert await append(PendingAppend("topic", 1, [b"a"])) == ([0], [0])
    assert await append(PendingAppend("topic", 1, [b"b", b"c"]), PendingAppend("topic", 1, [b"d"])) == (
        [0],
        [1],
    )
    assert await append(PendingAppend("topic", 0, [b"e"])) == ([0], [0])
    assert await append(PendingAppend("topic", 2, [b"f"])) == ([1], [2])
    assert await append(PendingAppend("nothing", 0, [b"g"])) == ([1], [0])
    before = await database.everything("short")
    assert before == await database.everything("general")
    assert [row["record"] for row in before["records"]] == [b"e", b"a", b"b", b"c", b"d"]
    for place in ("topic", "nothing"):
        values = pack_single_partition([PendingAppend(place, 1, [b"h"])])
        assert values is not None
        with pytest.raises(asyncpg.PostgresError) as raised:
            await database.ask("short", _APPEND_HERE, values)
        assert raised.value.sqlstate == "CT001"
    assert await database.everything("short") == before


def test_appends_to_two_partitions_do_not_use_the_single_partition_fast_path() -> None:
    assert pack_single_partition([PendingAppend("a", 0, []), PendingAppend("a", 1, [])]) is None
    assert pack_single_partition([PendingAppend("a", 0, []), PendingAppend("b", 0, [])]) is None
