"""The path that users deploy: a start in the application's transaction, a retry and a takeover on PostgreSQL.

For claims and the limits of queues, see `test_claims.py`.
"""

import asyncio
from collections import Counter

import pytest
import sqlalchemy as sa
from core.runs.real_nodes import eventually, query, results, running
from servers import fresh_name, shared
from sqlalchemy.orm import Session

from coterie import App, Retry, step
from coterie.testing import Cluster

pytestmark = [pytest.mark.end_to_end, pytest.mark.servers("postgres")]


async def test_a_task_runs_only_if_the_transaction_that_starts_it_commits(postgres_url: str) -> None:
    role = fresh_name("shop")  # A role uses the schema of its own name by default.
    await query(postgres_url, f"CREATE ROLE {role} SUPERUSER LOGIN")
    await query(postgres_url, f"CREATE SCHEMA AUTHORIZATION {role}")
    url = sa.make_url(shared("postgres").url).set(drivername="postgresql+psycopg", username=role)
    database = sa.create_engine(url, poolclass=sa.NullPool)
    app = App("shop")
    metadata = sa.MetaData()
    db = app.sqlalchemy(database, metadata)
    metadata.create_all(database)
    sent: list[str] = []

    @app.task
    async def send(mail: str) -> None:
        sent.append(mail)

    def handle_request(mail: str, *, commits: bool) -> None:
        with Session(database) as session:
            db.start(session, send, mail)
            if commits:
                session.commit()

    async with running(app, postgres_url):
        await asyncio.to_thread(handle_request, "rolled back", commits=False)
        await asyncio.to_thread(handle_request, "committed", commits=True)
        await eventually(lambda: send.find("done"))
    assert sent == ["committed"]
    assert await query(postgres_url, "SELECT status FROM runs") == [{"status": "done"}]


async def test_a_failed_attempt_is_retried_after_its_backoff(postgres_url: str) -> None:
    app = App("shop")
    rows: list[list[dict[str, object]]] = []

    @app.task(retry=Retry(attempts=3, base_s=0.05, longest_s=0.05), queue=app.queue("mails", concurrency=1))
    async def send() -> int:
        rows.append(await query(postgres_url, "SELECT status FROM runs"))
        if len(rows) < 3:
            raise ConnectionError("the mail server is busy")
        return len(rows)

    async with running(app, postgres_url, nodes=2):
        assert await results(await send.start()) == [3]
    assert rows == [[{"status": "running"}]] * 3


async def test_another_node_continues_the_workflow_of_a_crashed_one(postgres_url: str) -> None:
    app = App("shop")
    stock = app.map("stock", int)
    calls: Counter[str] = Counter()

    async def charge() -> None:
        calls["charge"] += 1

    async def ship() -> None:
        await stock.update("tea", lambda count: count - 1, default=10)
        calls["ship"] += 1
        if calls["ship"] == 1:
            await asyncio.Event().wait()

    @app.workflow(queue=app.queue("orders", concurrency=1))
    async def checkout() -> None:
        await step(charge, key="order")
        await step(ship, key="order")

    async with Cluster(app, nodes=1, lease_s=30, engine=postgres_url) as cluster:
        await checkout.options(id="order").start()
        await eventually(lambda: calls["ship"])
        await cluster.add()
        await cluster.kill(0)
        await results(checkout.handle("order"))
        assert await stock.get("tea") == 9
    assert calls == {"charge": 1, "ship": 2}
