"""The workers of `backlog.py`. Each prints a line when it is ready, and each job appends a line to FILE.

python -m benchmarks.work._backlog_workers SYSTEM URL FILE
"""

import asyncio
import os
import runpy
import sys
import time
from importlib import import_module
from typing import Any

import asyncpg
import sqlalchemy as sa

from coterie import App

from .._harness import loop_factory
from ._task_programs import say

_BARE_TABLE = """
CREATE TABLE jobs (id bigserial PRIMARY KEY, cpu_ms float8, status text DEFAULT 'queued');
CREATE INDEX ON jobs (id) WHERE status = 'queued';
SET enable_seqscan = off;
SET enable_bitmapscan = off;
SET plan_cache_mode = force_generic_plan
"""
_END_AND_TAKE = """
WITH ended AS (UPDATE jobs SET status = 'done' WHERE id = ANY ($1::bigint[]))
UPDATE jobs SET status = 'running'
WHERE id = ANY (ARRAY(
  SELECT id FROM jobs WHERE status = 'queued' ORDER BY id LIMIT 100 FOR UPDATE SKIP LOCKED))
RETURNING id, cpu_ms
"""


async def job(cpu_ms: float) -> None:
    """Compute for so long."""
    if cpu_ms:
        end = time.thread_time() + cpu_ms / 1000
        while time.thread_time() < end:
            pass
    os.write(waits, b"0\n")


class Program:
    """The app that both the sender and the node declare."""

    def __init__(self, url: str) -> None:
        metadata = sa.MetaData()
        self.app = App("backlog")
        self.engine = sa.create_engine(sa.make_url(url).set(drivername="postgresql+psycopg"))
        self.db = self.app.sqlalchemy(self.engine, metadata)
        self.task = self.app.task(job)
        metadata.create_all(self.engine)


async def on_pgqueuer(url: str) -> None:
    """Be PgQueuer's worker."""

    async def take(found: Any) -> None:
        await job(float(found.payload))

    pgqueuer = import_module("pgqueuer")
    queries = pgqueuer.Queries(pgqueuer.AsyncpgDriver(await asyncpg.connect(url)))
    await queries.install()
    manager = pgqueuer.QueueManager(queries)
    manager.entrypoint("job")(take)
    say("ready")
    await manager.run(batch_size=100)


async def on_bare_sql(url: str) -> None:
    """Do the least that a queue in PostgreSQL can."""
    connection = await asyncpg.connect(url)
    woken = asyncio.Event()
    await connection.execute(_BARE_TABLE)
    await connection.add_listener("jobs", lambda *_: woken.set())
    say("ready")
    rows: list[Any] = []
    while await woken.wait():
        woken.clear()
        while rows := await connection.fetch(_END_AND_TAKE, [row["id"] for row in rows]):
            await asyncio.gather(*(job(row["cpu_ms"]) for row in rows))


if __name__ == "__main__":
    system, place, file = sys.argv[1:]
    waits = os.open(file, os.O_WRONLY | os.O_APPEND)
    if system == "coterie":
        os.environ["COTERIE_ENGINE"] = place
        app = Program(place).app
        sys.argv[1:] = ["run", "__main__:app", "--http=off", "--json", "--log-level=error"]
        runpy.run_module("coterie", run_name="__main__")
    else:
        work = {"pgqueuer": on_pgqueuer, "bare SQL": on_bare_sql}[system]
        asyncio.Runner(loop_factory=loop_factory).run(work(place))
