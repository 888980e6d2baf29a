"""Runs the cells of `table.py` in one app, and prints what has happened in each, as JSON.

It is a program of its own, because Django's settings belong to a whole process. `test_promises.py` starts it,
and passes the URLs in the environment. It uses only the public API, so it also runs on an older release.
"""

import asyncio
import inspect
import json
import os
import re
import threading
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from fnmatch import fnmatch
from functools import wraps
from pathlib import Path
from typing import Any

import django
import sqlalchemy as sa
from celery import Celery, signals
from django.core.exceptions import SynchronousOnlyOperation
from django.core.management import call_command
from django.db import connection, transaction
from sqlalchemy.ext.asyncio import create_async_engine
from table import CELLS, ONCE, PLACES, Cell, Place

import coterie
from coterie import CoterieError, Retry, RunInfo, SchedulePolicy, actors, services
from coterie.celery import CeleryWorker
from coterie.errors import Unavailable
from coterie.events import Event, Topic, View
from coterie.testing import Cluster

CHOSEN = [cell for cell in CELLS if fnmatch(str(cell), os.environ.get("CELLS", "*"))]
"""All cells, or some as in `CELLS='handler/*/django' pytest tests/system/unit/once`."""

django.setup()

from coterie.django import app  # noqa: E402 - it reads the settings
from coterie.django import db as django_db  # noqa: E402

metadata = sa.MetaData()
rows = sa.Table("cell_row", metadata, sa.Column("cell", sa.Text))
alchemy_engine = sa.create_engine(os.environ["ALCHEMY_URL"])
aio_engine = create_async_engine(os.environ["AIO_URL"])
alchemy_db = app.sqlalchemy(alchemy_engine, metadata, name="alchemy")
aio_db = app.sqlalchemy(aio_engine, name="aio")
counts = app.map("counts", int)
events = Topic(app, "events", str, partitions=1)
celery = Celery("once", broker="coterie://")
CeleryWorker(app, celery)


# The oracle. It writes to files, which worker processes can reach too.


NOTES = Path("notes")
NOTES.touch()
HAS_ENDED = re.compile("finished|refused")


def note(cell: str, what: str) -> None:
    with NOTES.open("a") as notes:
        notes.write(json.dumps([cell, what]) + "\n")


def place_of(cell: str) -> Place:
    return PLACES[cell.partition("/")[0]]


def fail_once(cell: str) -> None:
    marker = Path(cell.replace("/", "-"))
    if not marker.exists():
        marker.touch()
        raise place_of(cell).error("the mail server is busy")
    note(cell, "finished")


hooked_threads: ContextVar[tuple[int, ...]] = ContextVar("hooked_threads", default=())
open_hooks: Counter[int] = Counter()
"""By thread. This says nothing about the thread of the event loop, which runs many attempts at once."""


@app.around_attempt
def note_thread(_run: RunInfo | None) -> Iterator[None]:
    hooked_threads.set((*hooked_threads.get(), threading.get_ident()))
    open_hooks[threading.get_ident()] += 1
    try:
        yield
    finally:
        open_hooks[threading.get_ident()] -= 1


@contextmanager
def watched(cell: str) -> Iterator[None]:
    """Check the hooks around a cell's own function, and note a refusal."""
    entered = hooked_threads.get()
    is_right = entered == (threading.get_ident(),)
    if not is_right and (entered or place_of(cell).has_hooks):
        note(cell, f"hooks entered {len(entered)} times, {entered.count(threading.get_ident())} here")
    with noting_refusals(cell):
        yield


@contextmanager
def noting_refusals(cell: str) -> Iterator[None]:
    try:
        yield
    except CoterieError as error:
        if error.code not in {"invalid_argument", "invalid_configuration", "not_running"}:
            raise
        note(cell, f"refused: {error.message}")
    except SynchronousOnlyOperation as error:
        note(cell, f"refused: {error}")


def check_hooks_of_transaction(cell: str) -> None:
    """A transaction that a cell calls must be inside the hooks on its own thread."""
    thread = threading.get_ident()
    is_on_the_loop = threading.current_thread() is threading.main_thread()
    entered = hooked_threads.get().count(thread) if is_on_the_loop else open_hooks[thread]
    if entered > 1 or (not entered and place_of(cell).has_hooks):
        note(cell, f"hooks entered {entered} times around the transaction")


# What the cells use.


@app.task
async def start(cell: str) -> None:
    """Its runs are counted."""


def django_write(cell: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO cell_row VALUES (%s)", [cell])


def django_send(cell: str) -> None:
    django_db.start(start, cell)
    django_db.add(events.event(cell))


@django_db.transaction
def django_commit(cell: str, _event: Event[str] | None) -> None:
    check_hooks_of_transaction(cell)
    django_write(cell)


def alchemy_write(session: Any, cell: str) -> Any:
    return session.execute(rows.insert().values(cell=cell))


def alchemy_send(session: Any, cell: str) -> None:
    alchemy_db.start(session, start, cell)
    alchemy_db.add(session, events.event(cell))


@alchemy_db.transaction
def alchemy_commit(session: Any, cell: str, _event: Event[str] | None) -> None:
    check_hooks_of_transaction(cell)
    alchemy_write(session, cell)


async def aio_write(session: Any, cell: str) -> None:
    await alchemy_write(session, cell)


async def aio_send(session: Any, cell: str) -> None:
    await aio_db.start(session, start, cell)
    await aio_db.add(session, events.event(cell))


@aio_db.transaction
async def aio_commit(session: Any, cell: str, _event: Event[str] | None) -> None:
    check_hooks_of_transaction(cell)
    await aio_write(session, cell)


async def maps_write(txn: Any, cell: str) -> None:
    txn.put(counts, cell, await txn.get(counts, cell, 0) + 1)


async def maps_send(txn: Any, cell: str) -> None:
    txn.start(start, cell)
    txn.add(events.event(cell))


@app.transactional
async def maps_commit(txn: Any, cell: str, _event: Event[str] | None) -> None:
    await maps_write(txn, cell)


def django_failing_afterwards(cell: str) -> Callable[[Any], Any]:
    def decorate(function: Any) -> Any:
        @wraps(function)
        def wrapper(*args: object, **kwargs: object) -> None:
            with watched(cell):
                function(*args, **kwargs)
                fail_once(cell)

        return wrapper

    return decorate


def maps_failing_afterwards(cell: str) -> Callable[[Any], Any]:
    def decorate(function: Any) -> Any:
        @wraps(function)
        async def wrapper(*args: object, **kwargs: object) -> None:
            with watched(cell):
                await function(*args, **kwargs)
                fail_once(cell)

        return wrapper

    return decorate


@app.error
class SoldOut(Exception):
    """Makes a workflow undo its steps."""


async def reserve(item: str) -> None:
    """The step whose undo is a cell."""


def topic(name: str) -> Topic[str]:
    return Topic(app, name, str, partitions=1, key=str)


def view(cell: str, source: Topic[str], function: Any) -> None:
    async def then(txn: object, key: str, total: int) -> None:
        with noting_refusals(cell):
            result = function(txn, key, total) if "/given/" in cell else function(key)
            if result is not None:
                await result

    totals = app.map(f"{source.name}_totals", int)
    View(app, source, into=totals, fold=lambda total, _: total + 1, initial=0, then=then)


def celery_task(cell: str) -> Callable[[Any], Any]:
    def declare(function: Any) -> Any:
        if inspect.isfunction(function) and inspect.iscoroutinefunction(function):

            def task(item: str) -> None:
                app.sync(function)(item)

        else:
            task = function
        return celery.task(task, name=cell, autoretry_for=(ConnectionError,), default_retry_delay=0)

    return declare


@signals.task_failure.connect
def note_refusal(sender: Any, exception: Exception, **_: object) -> None:
    with noting_refusals(sender.name):
        raise exception


async def call_twice(method: Callable[[str], Awaitable[None]]) -> None:
    with services.idempotency_key(method.__name__):
        with suppress(Unavailable):
            await method("tea")
        await method("tea")


PATIENT = services.Policy(timeout_s=600)
RETRY = Retry(attempts=2, base_s=0)
TWICE = SchedulePolicy(tries=2, missed="skip")
YEAR_S = 365 * 86_400
alchemy_failing_afterwards = django_failing_afterwards
aio_failing_afterwards = maps_failing_afterwards
atomic, step = transaction.atomic, coterie.step
service, client, idempotent = services.service, services.client, services.idempotent
actor, Actor = actors.actor, actors.Actor

runs: dict[Cell, Callable[[], Awaitable[None]]] = {}
for each in CHOSEN:
    if __name__ == "__main__" or each.place == "process":
        with noting_refusals(str(each)):
            exec(each.source(), globals())
            runs[each] = globals()["run"]


def outcome_of(notes: set[str], commits: int, starts: int, published: int) -> str:
    refusals = sorted(each for each in notes if each.startswith("refused"))
    if refusals and not (commits or starts or published):
        return refusals[0]
    problems = sorted(notes - {"finished"})
    if "finished" not in notes:
        problems.append("unfinished")
    if refusals or (commits, starts, published) != (1, 1, 1):
        problems.append(f"{commits} commits, {starts} starts, {published} events")
    return "; ".join(problems) or ONCE


async def set_off(cell: Cell) -> None:
    with noting_refusals(str(cell)):
        await runs[cell]()


def read_notes() -> dict[str, set[str]]:
    notes = defaultdict(set)
    for line in NOTES.read_text().split("\n")[:-1]:  # The last line may be incomplete.
        cell, what = json.loads(line)
        notes[cell].add(what)
    return notes


async def wait_for_all_cells() -> None:
    """Wait until each cell has finished or was refused. Give up after two minutes without progress."""
    ended = 0
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as limit:
            while ended < len(CHOSEN):
                await asyncio.sleep(0.1)
                now = sum(any(map(HAS_ENDED.match, notes)) for notes in read_notes().values())
                if now > ended or not limit.when():
                    limit.reschedule(asyncio.get_running_loop().time() + 120)
                ended = now


async def main(databases: list[sa.Engine]) -> dict[str, str]:
    async with Cluster(app, nodes=1, lease_s=60, engine=os.environ["ENGINE_URL"], processes=1) as cluster:
        await asyncio.gather(*map(set_off, runs))
        await wait_for_all_cells()
        await cluster.run_until_idle(300)
        starts = Counter(each["cell"] for each in await cluster.started(start))
        published = Counter(await cluster.published(events))
        commits = Counter({each.key: each.value async for each in counts.scan()})
    await aio_engine.dispose()
    for database in databases:
        with database.connect() as reader:
            commits.update(reader.scalars(rows.select()))
    notes = read_notes()
    cells = map(str, CHOSEN)
    return {cell: outcome_of(notes[cell], commits[cell], starts[cell], published[cell]) for cell in cells}


def create_tables() -> list[sa.Engine]:
    call_command("migrate", verbosity=0)
    urls = [sa.make_url(os.environ[each]) for each in ("DJANGO_URL", "ALCHEMY_URL", "AIO_URL")]
    databases = [sa.create_engine(url.set(drivername=alchemy_engine.url.drivername)) for url in urls]
    for database in databases:
        metadata.create_all(database)
    return databases


if __name__ == "__main__":
    print(json.dumps(asyncio.run(main(create_tables())), indent=0))
