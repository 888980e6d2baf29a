"""Plain code calls a `@db.transaction` function. `tests/system/unit/once` crosses this with every place."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

import pytest
from core.sql.test_own_sessions import Customer, Declined, Site, Urls
from sqlalchemy import orm

from coterie import App, CoterieError, Retry
from coterie.errors import InvalidArgument, NotRunning
from coterie.testing import Cluster

pytestmark = pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)

TWICE = Retry(attempts=2, base_s=0)
tenant: ContextVar[str] = ContextVar("tenant", default="")


def numbered_rows(site: Site) -> Any:
    """Return a transaction that adds another row each time it commits."""

    @site.db.transaction
    def add(session: orm.Session) -> str:
        name = f"{tenant.get()}{session.query(Customer).count()}"
        session.add(Customer(name=name))
        return name

    return add


@pytest.mark.parametrize("through_sync", [False, True])
async def test_the_transaction_sees_the_thread_and_the_context_of_its_caller(
    urls: Urls, through_sync: bool
) -> None:
    site = Site(urls)
    seen: list[object] = []

    @site.db.transaction
    def look(session: orm.Session) -> None:
        seen.append((threading.current_thread(), tenant.get()))

    @site.app.task
    def bill() -> None:
        tenant.set("acme")
        seen.append((threading.current_thread(), "acme"))
        look.sync() if through_sync else look()

    async with site.running():
        await bill()
    assert seen[0] == seen[1]


async def test_a_thread_of_the_application_enters_the_hooks_for_its_transaction(urls: Urls) -> None:
    site = Site(urls)
    add = numbered_rows(site)
    errors = [ConnectionError()]

    @site.app.around_attempt
    def restore_tenant(_run: object) -> Any:
        tenant.set("acme")
        yield

    @site.app.task(retry=TWICE)
    def bill() -> tuple[str, str]:
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(add).result(), pool.submit(tenant.get).result()
        if errors:
            raise errors.pop()
        return result

    async with site.running():
        assert await bill() == ("acme0", "")
    assert site.names == ["acme0"]


@pytest.mark.parametrize("how", ["awaited", "on a thread"])
async def test_a_hook_does_not_replace_the_tenant_that_the_caller_has_set(urls: Urls, how: str) -> None:
    site = Site(urls)
    add = numbered_rows(site)

    @site.app.around_attempt
    def restore_tenant(_run: object) -> Any:
        tenant.set("default")
        yield

    @site.app.task
    async def bill() -> str:
        tenant.set("acme")
        return await (add() if how == "awaited" else asyncio.to_thread(add))

    async with site.running():
        assert await bill() == "acme0"


async def test_a_call_that_a_retry_could_take_for_another_is_refused(urls: Urls) -> None:
    site = Site(urls)

    @site.db.transaction
    def add(session: orm.Session, customer: Any) -> None:
        session.add(customer)

    @site.app.task
    def bill() -> None:
        add(Customer(name="ann"))

    async with site.running():
        with pytest.raises(InvalidArgument, match="its primary key"):
            await bill()
    assert site.names == []


async def test_a_retry_gets_the_error_that_the_first_attempt_has_acted_on(urls: Urls) -> None:
    site = Site(urls)
    add = numbered_rows(site)
    errors = [ConnectionError(), site.app.error(Declined)()]

    @site.db.transaction
    def charge(session: orm.Session) -> None:
        session.add(Customer(name="charged"))
        if len(errors) == 2:
            raise errors.pop()

    @site.app.task(retry=TWICE)
    def bill() -> None:
        try:
            charge()
        except Declined:
            add()
        if errors:
            raise errors.pop()

    async with site.running():
        await bill()
    assert site.names == ["0"]


async def test_a_transaction_that_outlasts_the_timeout_of_its_attempt_commits_once(urls: Urls) -> None:
    site = Site(urls)
    stock = site.app.map("stock", int)
    calls: list[str] = []

    @site.db.transaction
    def add(session: orm.Session) -> None:
        calls.append("add")
        with suppress(CoterieError):
            while True:  # A read fails once the attempt has timed out.
                stock.sync.get("tea")
        session.add(Customer(name="ann"))

    @site.app.task(retry=Retry(attempts=100, base_s=0), timeout_s=0.2)
    def bill() -> None:
        add()

    async with site.running():
        await bill()
    assert (calls, site.names) == (["add"], ["ann"])


async def test_repeatable_code_makes_an_ordinary_transaction(urls: Urls) -> None:
    site = Site(urls)
    add = numbered_rows(site)
    errors = [ConnectionError()]

    @site.app.task(retry=TWICE, repeatable=True)
    def bill() -> None:
        add()
        if errors:
            raise errors.pop()

    async with site.running():
        await bill()
    assert site.names == ["0", "1"]


def test_a_transaction_inside_another_is_refused_also_without_a_node(urls: Urls) -> None:
    site = Site(urls)
    add = numbered_rows(site)
    with pytest.raises(InvalidArgument, match=r"add\.function\(session, "):
        site.transaction(lambda _: add())()
    site.transaction(add.function)()
    assert site.names == ["0"]
    site.engine.dispose()


@pytest.mark.parametrize("through_sync", [False, True])
async def test_a_task_cannot_call_the_transaction_of_another_app(urls: Urls, through_sync: bool) -> None:
    site = Site(urls)
    add = numbered_rows(site)
    other = App("other")

    @other.task(retry=Retry(attempts=1))
    def bill() -> None:
        add.sync() if through_sync else add()

    async with Cluster(other, nodes=1):
        with pytest.raises(NotRunning):
            await bill()
    assert site.names == []


async def test_a_workflow_body_cannot_call_a_transaction(urls: Urls) -> None:
    site = Site(urls)
    add = numbered_rows(site)
    errors: asyncio.Queue[str] = asyncio.Queue()

    @site.app.workflow
    async def bill() -> None:
        try:
            await add()
        except InvalidArgument as error:
            errors.put_nowait(error.message)

    async with site.running():
        await bill.start()
        assert "in the body of a workflow" in await errors.get()
    assert site.names == []
