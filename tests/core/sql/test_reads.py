"""A retry repeats a transaction that has only read, and never one that has written, however it did that."""

import asyncio
import random
from functools import partial

import pytest
import sqlalchemy as sa
from core.sql.own_shop import QUICK, Shop, sell
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from coterie._core.sql.once import committing_once
from coterie.testing import Cluster


class Base(DeclarativeBase):
    pass


class Sale(Base):
    __tablename__ = "sales"
    what: Mapped[str] = mapped_column(primary_key=True)


def count(session: Session, what: str) -> str:
    return str(len(session.scalars(sa.select(Sale).filter_by(what=what)).all()))


def count_with_a_lock(session: Session, what: str) -> str:
    return str(len(session.scalars(sa.select(Sale).filter_by(what=what).with_for_update()).all()))


def count_in_a_savepoint(session: Session, what: str) -> str:
    with session.begin_nested():
        return count(session, what)


def count_by_updating(session: Session, what: str) -> str:
    return str(session.execute(sa.update(Sale).filter_by(what=what).values(what=f"{what}!")).rowcount)


def add_later(session: Session, what: str) -> str:
    session.add(Sale(what=what))
    return what


def add_in_a_listener(session: Session, what: str) -> str:
    sa.event.listen(session, "before_commit", lambda _: add_later(session, what))
    return what


def add_with_a_raw_cursor(session: Session, what: str) -> str:
    count_with_a_lock(session, "old")
    session.connection().connection.cursor().execute(f"INSERT INTO sales VALUES ('{what}')")
    return what


def add_with_a_raw_cursor_in_a_listener(session: Session, what: str) -> str:
    sa.event.listen(session, "before_commit", lambda _: add_with_a_raw_cursor(session, what))
    return what


def add_in_a_query(session: Session, what: str) -> str:
    query = {
        "postgresql": "WITH added AS (INSERT INTO sales VALUES (:what) RETURNING 1) SELECT * FROM added",
        "sqlite": "WITH new AS (SELECT :what) INSERT INTO sales SELECT * FROM new",
        "mysql": "INSERT INTO sales SELECT :what",
    }
    session.execute(sa.text(query[session.get_bind().dialect.name]), {"what": what})
    return what


def count_with_a_lock_in_a_query(session: Session, what: str) -> str:
    found = sa.select(Sale.what).filter_by(what=what).with_for_update().cte()
    return str(len(session.scalars(sa.select(found).suffix_with("/* by the ORM */")).all()))


def add_after_statements_that_only_look_like_commands(session: Session, what: str) -> str:
    session.execute(sa.text("SELECT 1 -- not for update"))
    session.connection().connection.cursor().execute(f"INSERT INTO sales VALUES ('{what}')")
    return what


def add_after_an_update_of_many_without_rows(session: Session, what: str) -> str:
    session.execute(sa.text("UPDATE sales SET what = :what WHERE 1 = 0"), [{"what": what}] * 2)
    session.connection().connection.cursor().execute(f"INSERT INTO sales VALUES ('{what}')")
    return what


BLOCKING = (
    "sqlite+pysqlite",
    pytest.param("postgresql+psycopg", marks=pytest.mark.servers("postgres")),
    pytest.param("mysql+pymysql", marks=pytest.mark.nightly),
)
READS = (count, count_with_a_lock, count_with_a_lock_in_a_query, count_in_a_savepoint, count_by_updating)
WRITES = (
    sell,
    add_later,
    add_in_a_listener,
    add_with_a_raw_cursor,
    add_with_a_raw_cursor_in_a_listener,
    add_in_a_query,
    add_after_an_update_of_many_without_rows,
    add_after_statements_that_only_look_like_commands,
)


async def test_a_retry_sees_a_changed_row_and_repeats_no_write(urls) -> None:
    shop = Shop(urls)
    shop.sql("INSERT INTO sales VALUES ('old')")
    calls = {each.__name__: shop.transaction(each) for each in (*READS, *WRITES)}
    seen = {name: [] for name in calls}

    @shop.app.task(retry=QUICK)
    async def call_twice(name: str) -> None:
        seen[name].append(await calls[name](name))
        if len(seen[name]) == 1:
            if name.startswith("count"):
                await asyncio.to_thread(shop.sql, f"INSERT INTO sales VALUES ('{name}')")
            raise OSError("not yet")

    async with shop.running():
        for name in calls:
            await call_twice(name)
    assert [seen[each.__name__] for each in READS] == [["0", "1"]] * len(READS)
    assert [shop.sales.count(each.__name__) for each in WRITES] == [1] * len(WRITES)


@pytest.mark.parametrize("urls", BLOCKING[1:2], indirect=True)
def test_a_write_by_a_rule_is_not_repeated(urls) -> None:
    shop = Shop(urls)
    shop.sql("CREATE TABLE stock (removals int); INSERT INTO stock VALUES (0)")
    shop.sql("CREATE RULE soft AS ON DELETE TO stock DO INSTEAD UPDATE stock SET removals = removals + 1")

    @shop.transaction
    def remove(session: Session) -> None:
        session.execute(sa.text("DELETE FROM stock"))

    for _ in range(2):
        with committing_once("key", "task/1"):
            remove()
    assert shop.sql("SELECT removals FROM stock") == [1]
    shop.engine.dispose()


FUNCTIONS = """
CREATE SEQUENCE invoices;
CREATE FUNCTION number() RETURNS bigint LANGUAGE sql RETURN nextval('invoices');
CREATE FUNCTION "Nested"() RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN RETURN NUMBER(); END $$;
CREATE FUNCTION announce() RETURNS bigint LANGUAGE plpgsql AS $$
  BEGIN NOTIFY shop; RETURN (SELECT count(*) FROM sales); END $$;
CREATE FUNCTION "next-one"(n bigint DEFAULT nextval('invoices')) RETURNS bigint LANGUAGE sql RETURN n;
CREATE VIEW numbered AS SELECT number();
CREATE FUNCTION sold() RETURNS bigint LANGUAGE sql AS $$
  -- Neither nextval('invoices') nor /* this */ is code; notify nobody.
  SELECT count(*) AS number FROM sales, (SELECT true AS notify) AS settings WHERE notify $$
"""


@pytest.mark.parametrize("urls", BLOCKING[1:2], indirect=True)
def test_a_stored_function_is_repeated_only_if_it_has_no_effect(urls) -> None:
    shop, seen = Shop(urls), []
    shop.sql(FUNCTIONS)

    @shop.transaction
    def call(session: Session, what: str) -> int:
        return session.scalar(sa.text(f"SELECT * FROM {what}"))

    for attempt in range(2):
        for name in ("number()", '"Nested" ()', '"next-one"()', "numbered", "announce()", "sold()"):
            with committing_once(name, "task/1"):
                seen.append(call(name))
        shop.sql(f"INSERT INTO sales VALUES ('{attempt}')")
    shop.engine.dispose()
    assert seen == [1, 2, 3, 4, 0, 0, 1, 2, 3, 4, 0, 1]


@pytest.mark.parametrize("urls", BLOCKING, indirect=True)
def test_code_without_a_journal_may_spell_a_call_differently_in_a_retry(urls) -> None:
    shop = Shop(urls)

    @shop.transaction
    def add(session: Session, what: str, price: int = 1, tax: int = 2, **_notes: str) -> str:
        return sell(session, what)

    spellings = [partial(add, "tea"), partial(add, what="tea"), partial(add, "tea", 1)]
    spellings += [partial(add, "tea", price=1), partial(add, price=1, what="tea"), partial(add, "tea", tax=2)]
    draws = random.Random(1)
    for calls in (1, 3, 2, 3, 4, 4, 1, 4):
        with committing_once("key", "task/1"):
            for call in draws.choices(spellings, k=calls):
                call()
    shop.engine.dispose()
    assert shop.sales == ["tea"] * 4


async def test_a_read_before_a_write_is_replayed(urls) -> None:
    shop, seen = Shop(urls), []
    read, write = shop.transaction(count), shop.transaction(sell)

    @shop.app.task(retry=QUICK)
    async def sell_the_first() -> None:
        seen.append(await read("0"))
        await write(seen[-1])
        if len(seen) == 1:
            raise OSError("not yet")

    async with shop.running():
        await sell_the_first()
    assert (seen, shop.sales) == (["0", "0"], ["0"])


@pytest.mark.parametrize("urls", BLOCKING, indirect=True)
async def test_a_read_that_a_crash_has_left_in_the_journal_is_repeated_in_the_end(urls) -> None:
    shop, has_read = Shop(urls), asyncio.Event()
    read = shop.transaction(count)

    @shop.app.task(retry=QUICK)
    async def await_a_sale() -> None:
        found = await read("tea"), await read("rum")
        if not has_read.is_set():
            has_read.set()
            await asyncio.sleep(60)
        assert found == ("1", "0")

    async with Cluster(shop.app, nodes=1, lease_s=1) as cluster:
        run = await await_a_sale.start()
        await has_read.wait()
        await cluster.kill(0)
        shop.sql("INSERT INTO sales VALUES ('tea')")
        await cluster.add()
        await run.result()
    await shop.dispose()


@pytest.mark.parametrize("urls", BLOCKING, indirect=True)
def test_code_without_a_journal_repeats_a_read_until_it_has_written(urls) -> None:
    shop, seen = Shop(urls), []
    read, write = shop.transaction(count), shop.transaction(sell)
    for attempt in range(4):
        with committing_once("key", "task/1"):
            seen.append(read("tea"))
            if attempt > 0:
                write("tea")
        if attempt == 0:
            shop.sql("INSERT INTO sales VALUES ('tea')")
    shop.engine.dispose()
    assert (seen, shop.sales) == (["0", "1", "1", "1"], ["tea", "tea"])


@pytest.mark.servers("postgres")
@pytest.mark.parametrize("urls", ["postgresql+psycopg"], indirect=True)
def test_an_effect_that_postgres_does_not_count_is_not_repeated(urls) -> None:
    shop = Shop(urls)
    shop.sql("CREATE SEQUENCE invoices")
    emit = "CAST(pg_logical_emit_message(true, 'outbox', 'order') AS text)"
    shop.sql(f"CREATE FUNCTION emit() RETURNS text LANGUAGE sql RETURN {emit}")
    shop.sql("CREATE FUNCTION clock() RETURNS text LANGUAGE sql RETURN clock_timestamp()::text")

    @shop.transaction
    def select(session: Session, what: str) -> str:
        session.connection().info["seen"] = True
        return session.scalar(sa.text(f"SELECT {what}"))

    @shop.transaction
    def select_raw(session: Session, what: str) -> str:
        return str(session.connection().connection.cursor().execute(f"SELECT {what}").fetchone())

    def is_repeated(call, what: str) -> bool:
        results = set()
        for _ in range(2):
            with committing_once(what, "task/1"):
                results.add(call(what))
        return len(results) == 2

    assert not is_repeated(select, emit)
    assert not is_repeated(select, "emit()")
    assert not is_repeated(select_raw, "nextval('invoices')")
    assert is_repeated(select, "clock()")  # It is volatile, as functions are by default.
    shop.engine.dispose()
