"""The functions for the commonest batches do what the general ones do."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import asyncpg
import pytest
from lab import servers as lab
from postgres_tools import QUICK, engine_at

from coterie._core.engines.postgres.log import _APPEND, _APPEND_HERE, Append, pack_appends, pack_here
from coterie._core.engines.postgres.operations import commit_operation, pack, pack_put
from coterie._core.engines.postgres.store import _APPLY, _PUT
from coterie._core.ports.store import Check, Commit, Fence, Put

pytestmark = pytest.mark.servers("postgres")

TABLES = {
    "kv": "*",
    "changes": "version, key, value",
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
        [row] = await self.connection.fetch(statement.replace("@", schema), schema, self.batch, *values)
        return tuple(row)

    async def both(self, short: tuple[str, Any], general: tuple[str, Any]) -> tuple[Any, ...]:
        """Do a batch in both ways, on a schema each; return what both answer."""
        self.batch += 1
        answers = [await self.ask("short", *short), await self.ask("general", *general)]
        assert answers[0] == answers[1]
        return answers[0]

    async def commit(self, commit: Commit) -> tuple[Any, ...]:
        operation = commit_operation(commit)
        values = pack_put(operation)
        assert values is not None
        return await self.both((_PUT, values), (_APPLY, pack(False, [operation])))

    async def everything(self, schema: str) -> dict[str, list[Any]]:
        return {
            table: await self.connection.fetch(f"SELECT {columns} FROM {schema}.{table} ORDER BY 1, 2")
            if "," in columns or columns == "*"
            else await self.connection.fetch(f"SELECT {columns} FROM {schema}.{table} ORDER BY 1")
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


async def test_a_put_alone_is_what_apply_makes_of_it(database: Database) -> None:
    def put(value: bytes, *checks: Check) -> Commit:
        return Commit((Put("key", value),), (), checks)

    assert (await database.commit(put(b"blind", Check("key", 7)))) == ([1], [0])
    assert (await database.commit(put(b"first", Check("key", 0)))) == ([0], [2])
    assert (await database.commit(put(b"again", Check("key", 0)))) == ([1], [2])
    assert (await database.commit(put(b"second", Check("key", 2)))) == ([0], [3])
    assert (await database.commit(put(b"late", Check("key", 2)))) == ([1], [3])
    assert (await database.commit(put(b"any"))) == ([0], [4])
    assert (await database.commit(Commit((Put("a/b/c/new", b"any"),)))) == ([0], [5])
    assert await database.everything("short") == await database.everything("general")


async def test_a_put_does_not_wait_for_a_lock(database: Database) -> None:
    await database.commit(Commit((Put("a/b/c/held", b"1"),)))
    other = await asyncpg.connect(database.url)
    for kind, name, commit in (
        ("key", "a/b/c/held", Commit((Put("a/b/c/held", b"2"),))),
        ("group", "a", Commit((Put("a/b/c/new", b"2"),))),
        ("group", "a/b/c/", Commit((Put("a/b/c/new", b"2"),))),
    ):
        async with other.transaction():
            for schema in ("short", "general"):
                await other.execute(f"SELECT pg_advisory_xact_lock({schema}.lock_id($1, $2))", kind, name)
            operation, database.batch = commit_operation(commit), database.batch + 1
            short = await database.ask("short", _PUT, pack_put(operation) or ())
            general = await database.ask("general", _APPLY, pack(False, [operation]))
            assert short[0] == general[0] == [-1]
    await other.close()


async def test_a_put_that_was_applied_before_changes_nothing(database: Database) -> None:
    await database.commit(Commit((Put("once", b"1"),)))
    before = await database.everything("short")
    values = pack_put(commit_operation(Commit((Put("once", b"2"),))))
    assert values is not None
    conflict = pack_put(commit_operation(Commit((Put("once", b"2"),), (), (Check("once", 9999),))))
    for again in (values, conflict):
        assert again is not None
        with pytest.raises(asyncpg.PostgresError) as raised:
            await database.ask("short", _PUT, again)
        assert raised.value.sqlstate == "CT001"
    assert await database.everything("short") == before


async def test_appends_to_one_place_are_what_append_makes_of_them(database: Database) -> None:
    async def append(*appends: Append) -> tuple[Any, ...]:
        here = pack_here(appends)
        assert here is not None
        return await database.both((_APPEND_HERE, here), (_APPEND, pack_appends(appends)))

    assert await append(Append("topic", 1, [b"a"])) == ([0], [0])
    assert await append(Append("topic", 1, [b"b", b"c"]), Append("topic", 1, [b"d"])) == ([0], [1])
    assert await append(Append("topic", 0, [b"e"])) == ([0], [0])
    assert await append(Append("topic", 2, [b"f"])) == ([1], [2])
    assert await append(Append("nothing", 0, [b"g"])) == ([1], [0])
    before = await database.everything("short")
    assert before == await database.everything("general")
    assert [row["record"] for row in before["records"]] == [b"e", b"a", b"b", b"c", b"d"]
    for place in ("topic", "nothing"):
        values = pack_here([Append(place, 1, [b"h"])])
        assert values is not None
        with pytest.raises(asyncpg.PostgresError) as raised:
            await database.ask("short", _APPEND_HERE, values)
        assert raised.value.sqlstate == "CT001"
    assert await database.everything("short") == before


@pytest.mark.parametrize(
    "commit",
    [
        Commit((Put("a", b""), Put("b", b""))),
        Commit((Put("a", b"", 7),)),
        Commit((Put("a", b""),), ("b",)),
        Commit((Put("a", b""),), (), (Check("b", 1),)),
        Commit((Put("a", b""),), (), (Check("a", 1), Check("b", 1))),
        Commit((Put("a", b""),), (), (Check("a", -1),)),
        Commit((Put("a", b""),), (), (), (Fence("f", 1),)),
        Commit((), ("a",)),
    ],
)
def test_what_is_more_than_a_put_and_its_check_is_not_taken_for_one(commit: Commit) -> None:
    assert pack_put(commit_operation(commit)) is None


def test_appends_to_two_places_are_not_taken_for_one() -> None:
    assert pack_here([Append("a", 0, []), Append("a", 1, [])]) is None
    assert pack_here([Append("a", 0, []), Append("b", 0, [])]) is None
