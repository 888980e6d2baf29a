"""The same empty job on Coterie and on its peers, as processes for `tasks.py`.

    python -m benchmarks.work._task_programs SYSTEM work URL FILE
        runs jobs; each appends to FILE how long it waited
    python -m benchmarks.work._task_programs SYSTEM send URL FILE
        starts COUNT jobs for each input line `HOW COUNT`

Each prints a line when it is ready, and the sender another when it has sent.
"""

import asyncio
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from importlib import import_module
from typing import Any

import asyncpg
import sqlalchemy as sa
from sqlalchemy.orm import Session

from coterie import App, Node, NodeConfig

from .._harness import loop_factory

IN_FLIGHT = 64
CELERY_WORKER = [
    "--quiet",
    "worker",
    "--concurrency=4",
    "--loglevel=error",
    "--without-mingle",
    "--without-gossip",
]

Senders = dict[str, Callable[[int], object]]
"""What starts a number of jobs, by how it does that."""


def job(sent: float) -> None:
    """Note how long ago the job was sent."""
    os.write(waits, b"%f\n" % (time.time() - sent))


def say(line: str) -> None:
    """Tell the benchmark."""
    os.write(1, f"{line}\n".encode())


async def repeat(turn: Callable[[], Awaitable[object]], count: int) -> None:
    """Await `turn` so often, with `IN_FLIGHT` at a time."""
    left = iter(range(count))

    async def one_after_the_other() -> None:
        for _ in left:
            await turn()

    await asyncio.gather(*(one_after_the_other() for _ in range(min(count, IN_FLIGHT))))


def one_by_one(send: Callable[[float], object]) -> Callable[[int], object]:
    """Return what sends jobs as the views of a web server do."""
    return lambda count: [send(time.time()) for _ in range(count)]


def serve(app: App, config: NodeConfig) -> None:
    """Run a node until the process is killed."""

    async def work() -> None:
        await Node(app, config).start()
        say("ready")
        await asyncio.Event().wait()

    asyncio.Runner(loop_factory=loop_factory).run(work())


def coterie(url: str, *, works: bool) -> Senders:
    """Be a node, or return what starts tasks: directly, and in a transaction on the engine's database."""
    app, metadata = App("bench"), sa.MetaData()
    engine = sa.create_engine(sa.make_url(url.partition("?")[0]).set(drivername="postgresql+psycopg"))
    db, task = app.sqlalchemy(engine, metadata), app.task(job)

    def in_a_transaction(sent: float) -> None:
        with Session(engine) as session, session.begin():
            db.start(session, task, sent)

    def concurrently(count: int) -> None:
        app.sync(repeat)(lambda: task.start(time.time()), count)

    if works:
        metadata.create_all(engine)
        serve(app, NodeConfig(engine=url, http="off"))
    held.enter_context(app.sync.connect(url))
    return {
        "db.start": one_by_one(in_a_transaction),
        "direct": one_by_one(task.sync.start),
        "concurrent": concurrently,
    }


def celery(url: str, *, works: bool) -> Senders:
    """Be a worker, or return what sends to it. Like the others, it keeps results and outlives its worker."""
    url = url.partition("?")[0]
    app: Any = import_module("celery").Celery("bench", broker=url, backend=url)
    app.conf.task_acks_late = True
    task = app.task(name="job")(job)
    if works:
        say("ready")
        app.worker_main(CELERY_WORKER)
    return {"": one_by_one(task.delay)}


def celery_on_redis(url: str, *, works: bool) -> Senders:
    """Be Celery's own worker for the project in `_celery_job.py`, or return what sends to it."""
    os.environ.update(BROKER=url.partition("?")[0], WAITS=file)
    project = import_module(f"{__package__}._celery_job")
    if works:
        say("ready")
        project.celery.worker_main(CELERY_WORKER)
    return {"": one_by_one(project.task.delay)}


def celery_on_coterie(url: str, *, works: bool) -> Senders:
    """Be the same worker with Coterie as its broker, or return what sends to it."""
    os.environ.update(BROKER="coterie://", COTERIE_ENGINE=url, WAITS=file)
    project = import_module(f"{__package__}._celery_job")
    if works:
        say("ready")
        project.celery.worker_main(CELERY_WORKER)
    return {"": one_by_one(project.task.delay)}


def dbos(url: str, *, works: bool) -> Senders:
    """Be a worker, or return what adds to its queue."""
    module: Any = import_module("dbos")
    url = url.partition("?")[0]
    if works:
        module.DBOS(config={"name": "bench", "system_database_url": url, "log_level": "ERROR"})
        module.DBOS.workflow(name="job")(job)
        module.DBOS.launch()
        module.DBOS.register_queue("jobs")
        say("ready")
        threading.Event().wait()
    client = module.DBOSClient(system_database_url=url)
    return {"": one_by_one(lambda sent: client.enqueue({"queue_name": "jobs", "workflow_name": "job"}, sent))}


def pgqueuer(url: str, *, works: bool) -> Senders:
    """Be a worker, or return what adds to its queue. It stores no results."""
    module: Any = import_module("pgqueuer")
    runner = asyncio.Runner(loop_factory=loop_factory)
    queries = module.Queries(module.AsyncpgDriver(runner.run(asyncpg.connect(url.partition("?")[0]))))

    async def take(found: Any) -> None:
        job(float(found.payload))

    if works:
        runner.run(queries.install())
        manager = module.QueueManager(queries)
        manager.entrypoint("job")(take)
        say("ready")
        runner.run(manager.run(batch_size=IN_FLIGHT))
    return {"": lambda count: runner.run(repeat(lambda: queries.enqueue("job", b"%f" % time.time()), count))}


def procrastinate(url: str, *, works: bool) -> Senders:
    """Be a worker, or return what adds to its queue. It stores no results."""
    module: Any = import_module("procrastinate")
    app = module.App(connector=module.PsycopgConnector(conninfo=url.partition("?")[0]))
    runner = asyncio.Runner(loop_factory=loop_factory)

    async def take(sent: float) -> None:
        job(sent)

    async def begin() -> None:
        await app.open_async()
        if works:
            await app.schema_manager.apply_schema_async()
            say("ready")
            await app.run_worker_async(concurrency=12)

    task = app.task(name="job")(take)
    runner.run(begin())
    return {"": lambda count: runner.run(repeat(lambda: task.defer_async(sent=time.time()), count))}


if __name__ == "__main__":
    system, role, place, file = sys.argv[1:]
    waits = os.open(file, os.O_WRONLY | os.O_APPEND)
    with ExitStack() as held:
        systems = (coterie, celery, celery_on_redis, celery_on_coterie, dbos, pgqueuer, procrastinate)
        programs = {each.__name__: each for each in systems}
        senders = programs[system](place, works=role == "work")
        say("ready")
        for order in sys.stdin:
            how, _, number = order.rpartition(" ")
            senders[how](int(number))
            say("sent")
