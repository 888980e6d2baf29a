"""A step on the team's own tables commits once, and one that has failed never commits."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest
import sqlalchemy as sa
from core.sql.own_shop import QUICK, Shop, sell
from safeguards import fails_without
from sqlalchemy.orm import Session

from coterie import CoterieError, Retry, step
from coterie._core.sql import sqlalchemy
from coterie._core.sql.block import TablesBlock
from coterie.errors import InvalidConfiguration, RemoteError

if TYPE_CHECKING:
    from sqlalchemy.orm import Session as OnlyForTypeCheckers

Urls = tuple[sa.URL, sa.URL]


def lose_answers(monkeypatch: pytest.MonkeyPatch, shop: Shop) -> None:
    """Let each transaction that adds a sale raise an error after its commit."""
    atomic = sqlalchemy._OwnConnection.atomic

    @contextmanager
    def losing(self: Any, isolation: Any = None) -> Iterator[None]:
        before = shop.sales
        with atomic(self, isolation):
            yield
        if shop.sales != before:
            raise OSError("the answer was lost")

    monkeypatch.setattr(sqlalchemy._OwnConnection, "atomic", losing)


async def commits_once(urls: Urls, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = Shop(urls)
    sale = shop.transaction(sell)
    task = shop.app.task(retry=Retry(attempts=1))(sale)

    async def twice() -> str:
        return await sale("within") + await sale("within")

    @shop.app.workflow
    async def order() -> str:
        return await step(sale, "step", retry=QUICK) + await step(twice, retry=QUICK, key="only")

    lose_answers(monkeypatch, shop)
    async with shop.running() as cluster:
        results = await asyncio.gather(task("task"), return_exceptions=True)
        results += await asyncio.gather(order(), return_exceptions=True)
        await cluster.run_until_idle()
    assert shop.sales == ["step", "task", "within", "within"]
    assert results == ["task", "stepwithinwithin"]


async def test_an_sql_step_commits_once_although_responses_are_lost(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    await commits_once(urls, monkeypatch)


@pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)
async def test_without_its_step_record_an_sql_step_does_not_commit_exactly_once(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    with fails_without("records of SQL steps"):
        await commits_once(urls, monkeypatch)


async def test_only_committed_sql_steps_are_undone_and_a_fork_starts_over(urls: Urls) -> None:
    shop, is_broken = Shop(urls), [True]

    def refund(session: Session, what: str) -> str:
        return sell(session, f"undo {what}")

    def ship(session: Session, what: str) -> str:
        sell(session, what)
        if is_broken:
            raise ValueError("no van")
        return what

    sale, undo, shipment = map(shop.transaction, (sell, refund, ship))

    @shop.app.workflow
    async def order() -> None:
        await step(sale, "tea", undo=undo)
        await step(shipment, "van", undo=undo, retry=QUICK)

    async with shop.running():
        with pytest.raises(RemoteError, match="no van"):
            await order.options(id="one").run()
        assert shop.sales == ["tea", "undo tea"]
        is_broken.clear()
        fork = await order.handle("one").fork()
        await fork.result()
    assert shop.sales == ["tea", "tea", "undo tea", "van"]


async def late_attempt_is_void(urls: Urls, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, late = Shop(urls), list[Any]()
    sale = shop.transaction(sell)
    task, attempt = shop.app.task(retry=Retry(attempts=1))(sale), sale._attempt

    async def frozen(*given: Any) -> None:
        late.extend(given)
        raise ValueError("it seems to have failed")

    monkeypatch.setattr(sale, "_attempt", frozen)
    async with shop.running():
        with pytest.raises(RemoteError):
            await task("tea")
        await asyncio.gather(attempt(*late), return_exceptions=True)
    assert shop.sales == []


async def test_a_step_that_has_failed_cannot_commit_later(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    await late_attempt_is_void(urls, monkeypatch)


async def test_serialization_conflicts_do_not_count_as_attempts(urls: Urls) -> None:
    shop = Shop(urls)

    def count(session: Session, _what: str) -> str:
        return sell(session, str(session.scalar(sa.text("SELECT count(*) FROM sales"))))

    task = shop.app.task(retry=Retry(attempts=1))(shop.transaction(count, isolation="SERIALIZABLE"))
    async with shop.running():
        assert sorted(await asyncio.gather(*(task("") for _ in range(10)))) == shop.sales == [*"0123456789"]


async def test_misuse_of_an_sql_step_is_refused_and_rolled_back(urls: Urls) -> None:
    shop = Shop(urls)
    stock = shop.app.map("stock", int)

    def misuse(session: Session, what: str) -> Any:
        sell(session, what)
        match what:
            case "commit" | "rollback":
                getattr(session, what)()
            case "handle":
                stock.sync.put("tea", 1)
        return object()

    task = shop.app.task(retry=QUICK)(shop.transaction(misuse))
    async with shop.running():
        for what, message in {
            "commit": "cannot be stored",  # It only flushes.
            "rollback": "has returned after a rollback",
            "handle": "await it" if shop.is_async else "only change its own database",
            "result": "cannot be stored",
        }.items():
            with pytest.raises(CoterieError, match=message):
                await task(what)
    assert shop.sales == []
    with pytest.raises(InvalidConfiguration, match="must be"):
        shop.db.transaction(sell if shop.is_async else asyncio.sleep)


@pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)
async def test_the_type_of_the_session_need_not_be_imported(urls: Urls) -> None:
    def sale(session: OnlyForTypeCheckers, what: str) -> str:
        return sell(session, what)

    shop = Shop(urls)
    task = shop.app.task(shop.transaction(sale))
    async with shop.running():
        assert await task("tea") == "tea"


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("DROP TABLE coterie_step", "(?s)missing.*CREATE TABLE coterie_step"),
        ("ALTER TABLE coterie_outbox ADD x int", "newer"),
    ],
)
async def test_a_node_does_not_start_without_its_tables(urls: Urls, change: str, message: str) -> None:
    (shop := Shop(urls)).sql(change)
    with pytest.raises(InvalidConfiguration, match=message):
        async with shop.running():
            pass


async def test_an_sql_step_record_is_retained_as_long_as_its_run(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(urls)
    task = shop.app.task(shop.transaction(sell))
    async with shop.running() as cluster:
        await asyncio.gather(task("kept"), task.options(id="gone").run("gone"))
        shop.sql("UPDATE coterie_step SET check_at = 0, owner = replace(owner, 'gone', 'none')")
        await cluster.nodes[0].runtime.block(TablesBlock).databases[0].clean()
    assert [b"kept" in bytes(result) for result in shop.sql("SELECT result FROM coterie_step")] == [True]
