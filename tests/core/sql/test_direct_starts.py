"""If the application's database is also the engine, a start inserts the run itself."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import sqlalchemy as sa
from core.runs.real_nodes import PATIENCE_S, query, results, running, until_status
from core.sql.own_shop import Shop
from payload_codecs import Encrypting

from coterie import Handle, NodeConfig
from coterie._core.engines.postgres.config import PostgresConfig
from coterie._core.runs.payloads import INLINE_BYTES
from coterie._core.sql.tables import _NOTIFY_IN_COMMIT
from coterie._ops.data import copy_data
from coterie.errors import Conflict, InvalidArgument

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

Urls = tuple[sa.URL, sa.URL]
Awkward = tuple[str, float, bytes, dict[tuple[int, int], str]]

DRIVERS = ["postgresql+psycopg", "postgresql+psycopg2", "postgresql+asyncpg"]
LARGE = "x" * (INLINE_BYTES + 1)
OBJECTS = ["SCHEMA", "ALL TABLES IN SCHEMA", "ALL SEQUENCES IN SCHEMA", "ALL FUNCTIONS IN SCHEMA"]
SELL = sa.text("INSERT INTO sales VALUES ('tea')")
on_each_driver = pytest.mark.parametrize("urls", DRIVERS, indirect=True)
on_one_driver = pytest.mark.parametrize("urls", DRIVERS[:1], indirect=True)


async def echo(text: str) -> str:
    return text


async def show(value: Awkward) -> str:
    return repr(value)


class Sender(Shop):
    def __init__(self, urls: Urls, engine_url: str, codec: Encrypting | None) -> None:
        super().__init__(urls, codec)
        self.engine_url = engine_url
        self.single = self.app.queue("single", concurrency=1)
        self.echo = self.app.task(echo)
        self.show = self.app.task(show)

    @property
    def outbox_rows(self) -> int:
        return len(self.sql("SELECT 1 FROM coterie_outbox"))

    async def record_engine(self) -> None:
        async with running(self.app, self.engine_url):
            pass

    async def sell_and_start(self) -> Handle[str]:
        async with self.session() as call:
            await call("execute", SELL)
            run: Handle[str] = await call("start", self.echo, "tea")
            await call("commit")
        return run

    async def finish(self, *runs: Handle[str]) -> list[str]:
        async with running(self.app, self.engine_url):
            return await results(*runs)


@asynccontextmanager
async def sending(urls: Urls, engine_url: str, codec: Encrypting | None = None) -> AsyncIterator[Sender]:
    shop = Sender(urls, engine_url, codec)
    try:
        yield shop
    finally:
        await shop.dispose()


@pytest.fixture
async def shop(urls: Urls, postgres_url: str) -> AsyncIterator[Sender]:
    """A shop whose engine is recorded. No node is running, so rows stay where they were inserted."""
    async with sending(urls, postgres_url) as shop:
        await shop.record_engine()
        yield shop


async def stored_ids(shop: Sender) -> set[str]:
    return {row["id"] for row in await query(shop.engine_url, "SELECT id FROM runs")}


def record_statements(shop: Sender) -> list[str]:
    statements: list[str] = []

    @sa.event.listens_for(
        getattr(shop.engine, "sync_engine", shop.engine), "before_cursor_execute", named=True
    )
    def record(statement: str, **_: object) -> None:
        statements.append(statement)

    return statements


@on_each_driver
async def test_a_start_is_one_statement_that_commits_with_the_transaction(shop: Sender) -> None:
    async with shop.session() as call:
        await call("start", shop.echo, "rolled back")  # The first start also looks up the engine.
        await call("rollback")
        statements = record_statements(shop)
        run = await call("start", shop.echo, "kept")
        assert await stored_ids(shop) == set()
        await call("commit")
    [insert] = [each for each in statements if "pg_notify" not in each]
    assert "insert_runs" in insert
    assert await stored_ids(shop) == {run.id}
    assert shop.outbox_rows == 0
    assert await shop.finish(run) == ["kept"]


@on_each_driver
async def test_values_that_json_or_postgres_cannot_hold_arrive_unchanged(shop: Sender) -> None:
    values: list[Awkward] = [
        ("a\0b \\u0000 \\\0 %s :app ' \N{SNAKE}", math.nan, b"\0\xff", {}),
        ("", -math.inf, b"", {(1, 2): "\0"}),
    ]
    async with shop.session() as call:
        runs = [await call("start", shop.show, value) for value in values]
        await call("commit")
    assert shop.outbox_rows == 0
    assert await shop.finish(*runs) == [repr(value) for value in values]


@on_one_driver
async def test_a_direct_start_keeps_its_options(shop: Sender) -> None:
    async with shop.session() as call:
        low = await call("start", shop.echo.options(queue=shop.single), "low")
        high = await call("start", shop.echo.options(queue=shop.single, priority=1), "high")
        later = await call("start", shop.echo.options(after_s=3600, attributes={"user": "ada"}), "later")
        expired = await call("start", shop.echo.options(expires=0), "expired")
        await call("commit")
    assert shop.outbox_rows == 0
    async with running(shop.app, shop.engine_url):
        await results(low, high)
        await until_status(expired, "failed")
        done = sorted(await shop.echo.find("done"), key=lambda run: run.ended)
        assert [run.id for run in done] == [high.id, low.id]
        assert [run.id for run in await shop.echo.find("scheduled", attributes={"user": "ada"})] == [later.id]


@on_one_driver
async def test_a_payload_codec_covers_a_direct_start(urls: Urls, postgres_url: str) -> None:
    async with sending(urls, postgres_url, Encrypting()) as shop:
        await shop.record_engine()
        async with shop.session() as call:
            run = await call("start", shop.echo, "top secret")
            await call("commit")
        [row] = await query(postgres_url, "SELECT * FROM run_rows")
        assert "top secret" not in repr(row)
        assert await shop.finish(run) == ["top secret"]


@on_one_driver
async def test_chosen_ids_timeouts_and_large_arguments_use_the_outbox(shop: Sender) -> None:
    async with shop.session() as call:
        runs = [
            await call("start", shop.echo.options(id="chosen"), "chosen"),
            await call("start", shop.echo.options(id="chosen"), "chosen"),
            await call("start", shop.echo.options(timeout_s=3600), "limited"),
            await call("start", shop.echo, LARGE),
        ]
        await call("commit")
    assert shop.outbox_rows == 4
    assert await stored_ids(shop) == set()
    assert await shop.finish(*runs) == ["chosen", "chosen", "limited", LARGE]


@pytest.mark.parametrize(
    ("urls", "timeout_s", "outbox_rows"),
    [
        ("postgresql+psycopg", None, 0),
        ("postgresql+asyncpg", None, 0),
        ("postgresql+psycopg2", 3600, 101),
        ("sqlite+pysqlite", None, 101),
    ],
    indirect=["urls"],
)
async def test_start_many_inserts_in_bulk(shop: Sender, timeout_s: float | None, outbox_rows: int) -> None:
    texts = [str(number) for number in range(101)]
    task = shop.echo.options(timeout_s=timeout_s)
    async with shop.session() as call:
        await call("start_many", task, [("rolled back",)])
        await call("rollback")
        statements = record_statements(shop)
        assert await call("start_many", task, []) == []
        runs = await call("start_many", task, ((text,) for text in texts))
        assert len([each for each in statements if "insert" in each.lower()]) == 2
        await call("commit")
    assert shop.outbox_rows == outbox_rows
    assert await shop.finish(*runs) == texts
    assert await stored_ids(shop) == {run.id for run in runs}


@pytest.mark.parametrize("urls", ["postgresql+psycopg", "sqlite+pysqlite"], indirect=True)
async def test_a_refused_start_inserts_nothing_and_leaves_the_transaction_usable(shop: Sender) -> None:
    valid = [("tea",)] * 101
    refused = [
        ("start", shop.echo, object()),
        ("start", shop.echo.options(after_s=1e12), "tea"),
        ("start_many", shop.echo.options(id="chosen"), valid),
        ("start_many", shop.echo, [*valid, "no tuple"]),
        ("start_many", shop.echo, [*valid, (object(),)]),
    ]
    async with shop.session() as call:
        for arguments in refused:
            with pytest.raises(InvalidArgument):
                await call(*arguments)
        await call("execute", SELL)
        await call("commit")
    assert shop.sales == ["tea"]
    assert shop.outbox_rows == 0
    assert await stored_ids(shop) == set()


@on_one_driver
@pytest.mark.parametrize("withheld", [None, *OBJECTS])
async def test_a_login_that_lacks_a_right_uses_the_outbox(shop: Sender, withheld: str | None) -> None:
    schema = PostgresConfig.from_url(shop.engine_url).schema
    for objects in OBJECTS:
        if objects == withheld:
            shop.sql(f"REVOKE ALL ON {objects} {schema} FROM PUBLIC")
        else:
            shop.sql(f"GRANT ALL ON {objects} {schema} TO CURRENT_USER")
    shop.sql("ALTER ROLE CURRENT_USER NOSUPERUSER")
    run = await shop.sell_and_start()
    assert shop.sales == ["tea"]
    assert shop.outbox_rows == int(withheld is not None)
    assert await shop.finish(run) == ["tea"]


@on_one_driver
async def test_starts_use_the_outbox_until_an_engine_is_recorded(urls: Urls, postgres_url: str) -> None:
    async with sending(urls, postgres_url) as shop:
        first = await shop.sell_and_start()
        assert shop.outbox_rows == 1
        await shop.finish(first)
        second = await shop.sell_and_start()
        assert await stored_ids(shop) == {first.id, second.id}


@on_one_driver
@pytest.mark.parametrize("is_dropped", [False, True], ids=["old schema kept", "old schema dropped"])
async def test_a_sender_uses_the_outbox_once_the_app_has_another_engine(
    shop: Sender, tmp_path: Path, is_dropped: bool
) -> None:
    await shop.sell_and_start()
    if is_dropped:
        shop.sql(f"DROP SCHEMA {PostgresConfig.from_url(shop.engine_url).schema} CASCADE")
    shop.sql("DELETE FROM coterie_engine")
    shop.engine_url = f"sqlite:///{tmp_path}/engine.db"
    await shop.record_engine()
    if is_dropped:  # The sender cannot know that without a further query for each start.
        with pytest.raises(sa.exc.ProgrammingError, match="does not exist"):
            await shop.sell_and_start()
    run = await shop.sell_and_start()
    assert shop.outbox_rows == 1
    assert await shop.finish(run) == ["tea"]


@pytest.mark.parametrize("urls", ["postgresql+asyncpg"], indirect=True)
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
async def test_an_open_transaction_holds_up_no_worker_and_no_sender(shop: Sender, isolation: str) -> None:
    task = shop.echo.options(queue=shop.single)
    async with shop.session() as slow, shop.session() as quick, asyncio.timeout(PATIENCE_S):
        for call in (slow, quick):
            await call("execute", sa.text(f"SET TRANSACTION ISOLATION LEVEL {isolation}"))
        first = await slow("start", task, "first")
        async with running(shop.app, shop.engine_url):
            second = await quick("start", task, "second")
            await quick("commit")
            assert await second.result() == "second"
        third = await slow("start", task, "third")  # The table has changed since its snapshot.
        await slow("commit")
    assert shop.outbox_rows == 0
    assert await shop.finish(first, third) == ["first", "third"]


@on_one_driver
async def test_a_start_that_commits_during_a_copy_is_not_left_behind(shop: Sender, tmp_path: Path) -> None:
    await shop.sell_and_start()  # An empty engine cannot be copied.
    target = f"sqlite:///{tmp_path}/engine.db"
    copy = partial(copy_data, shop.app, NodeConfig(engine=shop.engine_url), target)
    async with shop.session() as slow:
        run = await slow("start", shop.echo, "tea")
        copying = asyncio.create_task(copy())
        await asyncio.wait([copying], timeout=1)  # It may wait for the transaction, or refuse.
        await slow("commit")
    try:
        await copying
    except Conflict:
        await copy()
    shop.engine_url = target
    assert await shop.finish(run) == ["tea"]


@on_one_driver
async def test_reusing_the_id_of_an_uncommitted_run_holds_up_no_other_run(shop: Sender) -> None:
    async with running(shop.app, shop.engine_url), shop.session() as still_open:
        uncommitted = await still_open("start", shop.echo, "first")
        again = shop.echo.options(id=uncommitted.id)
        async with shop.session() as call:
            await call("start", again, "first")
            behind_it = await call("start", shop.echo.options(id="other"), "through the outbox")
            await call("commit")
        direct = await shop.echo.start("directly")
        assert await results(behind_it, direct) == ["through the outbox", "directly"]
        await still_open("commit")
        assert await results(await again.start("first")) == ["first"]
    assert await stored_ids(shop) == {uncommitted.id, "other", direct.id}


@on_each_driver
async def test_the_relay_does_not_scan_a_backlog_for_each_batch_after_a_quiet_time(shop: Sender) -> None:
    rows = 3000
    shop.sql("ALTER TABLE coterie_outbox SET (autovacuum_enabled = off)")
    with shop.outside.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(sa.text("VACUUM ANALYZE coterie_outbox"))  # The planner now takes it for empty.
    async with shop.session() as call:
        await call("start_many", shop.echo.options(timeout_s=9, after_s=3600), [("tea",)] * rows)
        await call("commit")
    rows_read = f"""
        SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables
        WHERE relid = 'coterie_outbox'::regclass AND n_tup_del = {rows}
    """
    async with running(shop.app, shop.engine_url), asyncio.timeout(PATIENCE_S):
        while not await asyncio.to_thread(shop.sql, rows_read):
            await asyncio.sleep(0.2)
    assert shop.sql(rows_read)[0] < 10 * rows


@on_each_driver
async def test_of_the_connections_that_commit_together_only_one_notifies_at_its_commit(shop: Sender) -> None:
    """A transaction that notifies holds a server-wide lock until its commit is durable."""
    channel = PostgresConfig.from_url(shop.engine_url).schema

    async def commit_a_start() -> None:
        await asyncio.sleep(0.05)  # A process notifies at most every 20 ms.
        if shop.is_async:
            async with shop.engine.begin() as connection:
                await shop.db.start(connection, shop.echo, "tea")
        else:
            with shop.engine.begin() as connection:
                shop.db.start(connection, shop.echo, "tea")

    with shop.outside.connect() as listener, shop.outside.connect() as other:
        driver = listener.connection.driver_connection
        driver.autocommit = True
        driver.execute(f"LISTEN {channel}")
        other.execute(sa.text(f"SELECT {channel}.insert_runs('shop', engine_id, '[]') FROM coterie_engine"))
        await commit_a_start()
        assert next(driver.notifies()).payload == "inserting"

        other.execute(sa.text(_NOTIFY_IN_COMMIT), {"channel": channel, "text": "other"})
        await commit_a_start()
        driver.execute(f"NOTIFY {channel}, 'end'")
        assert next(driver.notifies()).payload == "end"
