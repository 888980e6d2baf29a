"""The application's context passes from a start to every attempt, and no further."""

import asyncio
import os
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker
from virtual import on_cluster, virtual

from coterie import App, CoterieError, Retry, RunInfo, Transaction, current_run, step
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.testing import Cluster

app = App("tenants")
tenant: ContextVar[str | None] = ContextVar("tenant", default=None)
of_thread = threading.local()
entered: list[str] = []


@app.start_attributes("tenant", "language")
def current_context() -> dict[str, str | None]:
    if tenant.get() == "unknown":
        raise LookupError("no such tenant")
    return {"tenant": tenant.get(), "language": getattr(of_thread, "language", None)}


@app.around_attempt
def restore_context(run: RunInfo | None) -> Iterator[None]:
    assert run is not None
    assert tenant.get() is None, "a context has leaked"
    entered.append(run.name)
    tenant.set(run.attributes.get("tenant"))
    of_thread.hooked = os.getpid()
    try:
        yield
    except KeyError:
        pass
    finally:
        of_thread.hooked = None


@pytest.fixture(autouse=True)
def _forget() -> None:
    entered.clear()


@app.task
async def on_the_loop() -> str | None:
    return tenant.get()


@app.task
def on_a_thread() -> str | None:
    assert of_thread.hooked
    return tenant.get()


@app.task(process=True)
def in_a_process() -> str | None:
    assert of_thread.hooked == os.getpid()
    return tenant.get()


@app.task
async def attributes(number: int = 0) -> dict[str, str]:
    return dict(current_run().attributes)


@app.task
def start_others() -> list[dict[str, str]]:
    inherited = attributes.sync(1)
    tenant.set("other")
    return [inherited, attributes.sync(2), attributes.options(attributes={"tenant": "chosen"}).sync(3)]


async def note(what: str) -> None:
    entered.append(f"{what} for {tenant.get()}")


def note_undo(what: str) -> None:
    entered.append(f"undo for {tenant.get()}")


@app.error
class Refused(Exception):
    pass


@app.workflow
async def saga() -> None:
    await step(note, "step", undo=note_undo)
    raise Refused(await step(on_the_loop), current_run().attributes["tenant"])


@app.task(retry=Retry(attempts=1))
async def fail() -> None:
    raise KeyError("mine")


@app.transactional
async def start_in_a_transaction(txn: Transaction) -> str:
    return txn.start(attributes).id


@on_cluster(app)
async def test_each_attempt_is_wrapped_once_where_its_function_runs() -> None:
    for task in (on_the_loop, on_a_thread):
        tenant.set("acme")
        assert await task() == "acme"
        tenant.set(None)
        assert await task() is None
    assert entered == ["on_the_loop", "on_the_loop", "on_a_thread", "on_a_thread"]


@pytest.mark.ci
async def test_the_hook_runs_in_a_worker_process() -> None:
    async with Cluster(app, nodes=1, processes=1):
        for name in ("acme", None):
            tenant.set(name)
            assert await in_a_process() == name
    assert entered == []


@on_cluster(app)
async def test_steps_undos_children_and_the_body_get_the_context() -> None:
    tenant.set("acme")
    with pytest.raises(Refused) as refused:
        await saga()
    assert refused.value.args == ("acme", "acme")
    assert entered == ["saga", "step for acme", "on_the_loop", "saga", "undo for acme"]


@on_cluster(app)
async def test_a_task_passes_on_only_the_declared_attributes() -> None:
    def start() -> list[dict[str, str]]:
        of_thread.language = "de"
        try:
            return start_others.options(attributes={"order": "7"}).sync()
        finally:
            del of_thread.language

    tenant.set("acme")
    expected = [{"tenant": name, "language": "de"} for name in ("acme", "other", "chosen")]
    assert await asyncio.to_thread(start) == expected


@on_cluster(app)
async def test_an_async_function_that_a_thread_calls_may_choose_another_tenant() -> None:
    async def for_another() -> dict[str, str]:
        tenant.set("other")
        return await attributes()

    tenant.set("acme")
    assert await asyncio.to_thread(app.sync(for_another)) == {"tenant": "other"}


@on_cluster(app)
async def test_transactions_and_batches_get_the_attributes_and_ids_ignore_them() -> None:
    tenant.set("acme")
    assert await attributes.handle(await start_in_a_transaction()).result() == {"tenant": "acme"}
    assert [each async for each in (await attributes.map([1])).results()] == [{"tenant": "acme"}]
    await attributes.options(id="shared").start()
    tenant.set("other")
    assert await attributes.options(id="shared").run() == {"tenant": "acme"}


@on_cluster(app)
async def test_a_hook_fails_a_start_and_cannot_hide_an_error() -> None:
    with pytest.raises(CoterieError, match="mine"):
        await fail()
    tenant.set("unknown")
    with pytest.raises(LookupError, match="no such tenant"):
        await attributes.start()
    with pytest.raises(LookupError, match="no such tenant"):
        await asyncio.to_thread(attributes.sync.start)
    assert await asyncio.to_thread(attributes.sync.find) == [], "only starts fail"
    tenant.set("line\nbreak")
    with pytest.raises(InvalidArgument, match="the attribute tenant"):
        await attributes.start()


@pytest.mark.parametrize("kind", ["async", "plain", "transaction"])
@pytest.mark.parametrize("when", ["before", "after"])
@virtual
async def test_an_error_in_the_hook_fails_the_attempt_and_repeats_no_write(kind: str, when: str) -> None:
    shop = App("shop")
    counts = shop.map("counts", int)

    @shop.around_attempt
    def flaky(run: RunInfo | None) -> Iterator[None]:
        assert run is not None
        entered.append(when)
        assert (when, run.attempt) != ("before", 1)
        yield
        assert (when, run.attempt) != ("after", 1)

    async def add() -> None:
        await counts.update("all", lambda count: count + 1, default=0)

    def add_plainly() -> None:
        counts.sync.update("all", lambda count: count + 1, default=0)

    @shop.transactional
    async def add_in_a_transaction(txn: Transaction) -> None:
        txn.put(counts, "all", await txn.get(counts, "all", 0) + 1)

    @shop.workflow
    async def count() -> None:
        function: Any = {"async": add, "plain": add_plainly, "transaction": add_in_a_transaction}[kind]
        await step(function, key="only")

    async with Cluster(shop, nodes=1):
        await count()
        assert await counts.get("all") == 1
    assert len(entered) == 2 or (kind, when) == ("transaction", "after")


@virtual
async def test_a_hook_that_always_fails_at_its_end_does_not_hold_up_a_transaction_forever() -> None:
    shop = App("shop")
    counts = shop.map("counts", int)

    @shop.around_attempt
    def broken(run: RunInfo | None) -> Iterator[None]:
        yield
        raise KeyError

    @shop.task(retry=Retry(attempts=2))
    @shop.transactional
    async def add(txn: Transaction) -> None:
        txn.put(counts, "all", await txn.get(counts, "all", 0) + 1)

    async with Cluster(shop, nodes=1):
        await add()
        assert await counts.get("all") == 1


@virtual
async def test_the_outbox_carries_the_starters_attributes(tmp_path: Path) -> None:
    shop = App("shop")
    shop.start_attributes("tenant", "language")(current_context)
    shop.around_attempt(restore_context)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    sessions = sessionmaker(engine)
    metadata = sa.MetaData()
    db = shop.sqlalchemy(sessions, metadata)
    metadata.create_all(engine)

    @shop.task
    async def second() -> None:
        await note("second")

    @shop.task
    @db.transaction
    def first(session: Session) -> None:
        db.start(session, second)

    async with Cluster(shop, nodes=1) as cluster:
        tenant.set("acme")
        with sessions.begin() as session:
            db.start(session, first)
        await cluster.run_until_idle()
    assert entered == ["first", "second", "second for acme"]


def test_unusable_hooks_are_refused() -> None:
    async def awaited(run: RunInfo | None) -> Any:
        yield

    other: Any = App("other")
    with pytest.raises(InvalidConfiguration, match="must not be async"):
        other.around_attempt(awaited)
    with pytest.raises(InvalidConfiguration, match="needs the names"):
        other.start_attributes(current_context)
