"""A retry repeats no committed SQL transaction, and `db.start` can debounce."""

import pytest
import sqlalchemy as sa
from core.sql.own_shop import Shop, sell
from sqlalchemy.orm import Session

from coterie import Retry, step
from coterie.errors import RemoteError

pytestmark = pytest.mark.parametrize(
    "urls",
    ["sqlite", pytest.param("postgresql+psycopg", marks=pytest.mark.servers("postgres"))],
    indirect=True,
)
ONCE = Retry(attempts=1)


async def test_a_retry_commits_the_failed_transaction_and_no_other(urls: tuple[sa.URL, sa.URL]) -> None:
    shop = Shop(urls)
    failures = ["b", "b", "d"]

    def sell_or_fail(session: Session, what: str) -> str:
        sell(session, what)
        if what in failures:
            failures.remove(what)
            raise ConnectionError
        return what

    transaction = shop.transaction(sell_or_fail)

    @shop.app.task(retry=ONCE)
    async def sell_more() -> None:
        await transaction("c")
        await transaction("d")

    @shop.app.workflow
    async def sell_all() -> None:
        await step(transaction, "a")
        await step(transaction, "b", retry=ONCE)
        await step(sell_more)

    async with shop.running():
        run = await sell_all.start()
        for _ in range(3):
            with pytest.raises(RemoteError):
                await run.result()
            await run.retry()
        await run.result()
    assert shop.sales == ["a", "b", "c", "d"]


async def test_debounced_starts_become_one_run_with_the_last_arguments(urls: tuple[sa.URL, sa.URL]) -> None:
    shop = Shop(urls)
    index = shop.app.task(shop.transaction(sell)).options(id="page", debounce_s=0.2)
    runs = []
    async with shop.session() as call:
        for version in ("first", "second"):
            runs.append(await call("start", index, version))
            await call("commit")
        await call("start", index, "rolled back")
        await call("rollback")
    async with shop.running():
        assert [await run.result() for run in runs] == ["second", "second"]
    assert shop.sales == ["second"]
