"""The query of the guide to autoscaling counts all work that needs a worker, also while none is running."""

import asyncio
import re
from pathlib import Path

import pytest
import servers
import sqlalchemy as sa
from celery import Celery
from virtual import until, virtual

from coterie import App, receive
from coterie._ops.admin.queues import pause_queue
from coterie.celery import CeleryWorker
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

ROOT = Path(__file__).parents[3]
(QUERY,) = re.findall(
    "```sql(.*?)```", (ROOT / "docs/how-to/deployment/autoscaling.md").read_text(), re.DOTALL
)


def test_the_manifest_has_the_query_of_the_guide() -> None:
    assert " ".join(QUERY.split()) in " ".join((ROOT / "deploy/autoscaling.yaml").read_text().split())


def celery_task_of(app: App) -> object:
    celery = Celery(app.name, broker="coterie://", set_as_current=False)
    CeleryWorker(app, celery)

    @celery.task(name="transcode", shared=False)
    def transcode() -> None: ...

    return transcode


@pytest.mark.servers("postgres")
async def test_the_query_counts_what_needs_a_worker_now() -> None:
    server = servers.shared("postgres").url
    name = servers.fresh_name("scaling")
    admin = sa.create_engine(server.replace("postgresql:", "postgresql+psycopg:"), poolclass=sa.NullPool)
    with admin.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql(f"CREATE DATABASE {name}")
    engine = sa.create_engine(admin.url.set(database=name), poolclass=sa.NullPool)
    url = f"{server.rpartition('/')[0]}/{name}"
    app, metadata = App("shop"), sa.MetaData()
    db = app.sqlalchemy(engine, metadata)
    metadata.create_all(engine)
    # Names of both lengths that MessagePack has, and enough of them for its longer form of a list.
    queues = [app.queue(f"mail{'x' * 2 * number}") for number in range(20)]
    transcode = celery_task_of(app)
    paid = app.signal("paid", int)
    running = asyncio.Event()

    @app.task
    async def job() -> None:
        running.set()
        await asyncio.Event().wait()

    @app.workflow
    async def order() -> None:
        await receive(paid)

    def rows(query: str) -> list[tuple[object, ...]]:
        with engine.connect() as connection:
            return [tuple(row) for row in connection.exec_driver_sql(query)]

    def backlog() -> dict[object, object]:
        return dict(rows("SELECT queue, runs FROM coterie.backlog"))

    async with Cluster(app, nodes=1, lease_s=30, engine=url) as cluster:
        await order.start()
        await job.options(after_s=3600).start()
        await until(lambda: rows("SELECT 1 FROM coterie.runs WHERE status = 'waiting'"))
        assert rows(QUERY) == [(0,)]
        await job.options(queue=queues[0]).start()
        await running.wait()
        await cluster.kill(0)

    async with app.connect(url) as client:
        await job.options(after_s=0.1).start()
        await asyncio.to_thread(transcode.apply_async, queue="video")
        for queue in queues:
            await job.options(queue=queue).start()
        with engine.begin() as connection:
            db.start(connection, job.options(id="through the outbox"))
        await until(lambda: "default" in backlog())
        assert backlog() == {"default": 1, "video": 1, **{each.name: 1 for each in queues}, "mail": 2}
        assert rows(QUERY) == [(24,)]

        for number, queue in enumerate(queues[:-1], start=1):
            await pause_queue(client.runtime, queue.name)
            assert backlog().keys() == {"default", "video", "mail", *(each.name for each in queues[number:])}
        await pause_queue(client.runtime, all_=True)
        assert backlog() == {"mail": 1}


@virtual
async def test_the_metric_counts_a_queue_that_no_node_declares() -> None:
    sender, worker = App("shop"), App("shop")
    video = sender.queue("video")

    async def transcode() -> None: ...

    task = sender.task(queue=video)(transcode)
    worker.task(transcode)

    async with Cluster(sender, nodes=1) as cluster:
        await pause_queue(cluster.nodes[0].runtime, "video")
        for _ in range(3):
            await task.start()
        await cluster.stop(0)
        cluster.app = worker
        node = await cluster.add()

        def queued() -> dict[object, float]:
            families = (family for block in node.runtime.blocks for family in block.collect())
            (family,) = (each for each in families if each.name == "coterie_workflows_queued")
            return {each.labels: each.value for each in family.samples}

        await until(queued)
        assert queued() == {("default",): 0, ("video",): 3}
