"""The transactions that a Celery task calls commit once, although the task has no journal."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from celery import Celery
from core.sql.test_own_sessions import Customer, Site
from sqlalchemy import orm

from coterie import Retry
from coterie.celery import CeleryWorker
from coterie.errors import InvalidArgument


@pytest.fixture
def site(tmp_path: Path) -> Site:
    url = sa.make_url(f"sqlite:///{tmp_path}/shop.db")
    return Site((url, url))


async def run(site: Site, attempt: Callable[[Any, int], None], *, messages: int = 1) -> None:
    """Send messages to a task that calls `attempt(charge, retries)`, and then retries once."""
    errors = {"busy": KeyError()}

    @site.db.transaction
    def charge(session: orm.Session, order: Any) -> int:
        if str(order) in errors:
            raise errors.pop(order)
        number = session.query(Customer).count()
        session.add(Customer(name=f"{number} {order}"[:50]))
        return number

    celery = Celery("shop", broker="coterie://", set_as_current=False)
    CeleryWorker(site.app, celery)

    @celery.task(name="bill", bind=True, shared=False)
    def bill(task: Any) -> None:
        attempt(charge, task.request.retries)
        if not task.request.retries:
            raise task.retry(countdown=0)

    async with site.running() as cluster:
        for _ in range(messages):
            await asyncio.to_thread(bill.delay)
            await cluster.run_until_idle()


async def test_a_retry_skips_the_calls_that_have_committed_and_makes_the_new_ones(site: Site) -> None:
    results: list[list[int]] = []

    def attempt(charge: Any, retries: int) -> None:
        results.append([charge(order) for order in ("bac" if retries else "aab")])

    await run(site, attempt)
    assert site.names == ["0 a", "1 a", "2 b", "3 c"]
    assert results == [[0, 1, 2], [2, 0, 3]]


async def test_each_message_commits_for_itself(site: Site) -> None:
    await run(site, lambda charge, _: charge("a"), messages=2)
    assert site.names == ["0 a", "1 a"]


async def test_a_call_that_succeeded_at_its_second_try_is_not_repeated(site: Site) -> None:
    def attempt(charge: Any, _retries: int) -> None:
        for _ in range(2):
            with suppress(KeyError):
                charge("busy")
                return

    await run(site, attempt)
    assert site.names == ["0 busy"]


async def test_a_call_that_cannot_be_recognized_is_refused_only_in_a_retry(site: Site) -> None:
    errors: list[str] = []

    def attempt(charge: Any, _retries: int) -> None:
        try:
            charge(Customer(name="ann"))
        except InvalidArgument as error:
            errors.append(str(error))

    await run(site, attempt)
    (error,) = errors
    assert "its primary key" in error
    assert len(site.names) == 1


async def test_a_result_that_cannot_be_stored_is_refused_only_in_a_retry(site: Site) -> None:
    results: list[object] = []

    @site.db.transaction
    def register(session: orm.Session) -> Any:
        session.add(Customer(name="ann"))
        return Customer

    def attempt(_charge: Any, _retries: int) -> None:
        try:
            results.append(register())
        except InvalidArgument as error:
            results.append(error.message)

    await run(site, attempt)
    assert results == [
        Customer,
        "register has already committed, but its result could not be stored",
    ]


async def test_a_bound_task_that_is_a_transaction_can_be_called_by_a_task_of_coterie(site: Site) -> None:
    celery = Celery("shop", broker="coterie://", set_as_current=False)
    errors = [ConnectionError()]

    @celery.task(bind=True, shared=False)
    @site.db.transaction
    def register(session: orm.Session, _task: Any, name: str) -> None:
        session.add(Customer(name=name))

    @site.app.task(retry=Retry(base_s=0))
    def register_all() -> None:
        register("ann")
        if errors:
            raise errors.pop()

    async with site.running():
        await register_all()
    assert site.names == ["ann"]
