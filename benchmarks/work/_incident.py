"""The app of `run_search.py` and `console.py`, and the stored runs of its incident."""

import asyncio
import itertools
import random
import time

import msgspec
from psycopg.sql import SQL, Identifier

from coterie import App, Principal, step
from coterie._core.kernel.authorization import OPERATOR
from coterie._core.ports.store import ABSENT
from coterie._core.ports.wire import to_failure
from coterie._core.runs import transitions
from coterie._core.runs.causes import Cause
from coterie._core.runs.state import Parent, Routing, RunRecord, RunRequest
from coterie._ops.http.api_keys import ApiKeys
from coterie._ops.http.login import SESSION

from ._postgres import Postgres

SPAN_S = 7 * 86400
"""The runs were started during this time."""
ORIGINALS = 1000
"""How many runs are stored one by one on PostgreSQL. The others are copies."""
_TASKS = 30
_ERRORS = (KeyError("vat"), OSError("the mail server is busy"), ValueError("no such address"))
_TRACEBACK = "".join(f'  File "shop/part{line}.py", line {line}, in send\n' for line in range(20))

app = App("incident")
app.queue("mail")
app.queue("reports")
_stock = app.map("stock", int)
_relays = itertools.count()


@app.task(queue=app.queue("work"), keep_s=0, repeatable=True)
async def relay() -> None:
    """Keep a node busy, without adding to the stored runs."""
    next(_relays)
    await relay.start()


@app.task
async def relayed() -> int:
    """Return about how many tasks the node has run."""
    return next(_relays)


@app.cron("0 3 29 2 *")
async def leap_day() -> None:
    """Give the page of schedules a row."""


async def count_words(line: int) -> int:
    """Do next to nothing."""
    return 2 * line


@app.workflow
async def recount(lines: int) -> None:
    """Leave a long journal."""
    for line in range(lines):
        await step(count_words, line)


def _record(number: int, created: float, *, with_children: bool) -> RunRecord:
    """Return a run. Of a hundred, ten have failed, two are queued, and `with_children` 99 have a parent."""
    dice = random.Random(number)
    arguments = msgspec.msgpack.encode({"customer": number, "subject": "Your invoice for December"})
    request = RunRequest(arguments=arguments, digest=dice.randbytes(16), created=created)
    task = dice.randrange(_TASKS)
    if with_children and number % 100 == 2:
        task = _TASKS
    elif with_children:
        request = msgspec.structs.replace(request, parent=Parent(f"task{_TASKS}/parent", ""))
    routing = Routing(queue="reports" if task == 0 else "mail")
    run = transitions.create(f"task{task}", dice.randbytes(16).hex(), request, routing, begins_at=0)
    if number % 50 == 1:
        return run
    run = transitions.claim(run, owner="node", node="node", now=created + 1)
    if number % 10 == 0:
        cause = msgspec.structs.replace(Cause.of(to_failure(dice.choice(_ERRORS))), traceback=_TRACEBACK)
        run = transitions.fail(run, now=created + 2, cause=cause, journal=b"", attempts=10)
    else:
        run = transitions.succeed(run, now=created + 2, result=b"\xc0", journal=b"")
    return transitions.without_owner(run)


async def store_runs(url: str, count: int, *, of: int, with_children: bool = False) -> None:
    """Store the oldest `count` runs, `of` so many."""
    began = time.time() - SPAN_S
    async with app.connect(url):
        runs = relay._definition.runs()
        for first in range(0, count, 500):
            records = [
                _record(number, began + SPAN_S * number / of, with_children=with_children)
                for number in range(first, first + 500)
            ]
            commits = [runs.storage.change(None, ABSENT, run) for run in records]
            await asyncio.gather(*map(runs.store.commit, commits))


async def store_entries(url: str) -> None:
    """Store more entries of a map than the console shows at once."""
    async with app.connect(url):
        await asyncio.gather(*(_stock.put(f"sku-{number}", number) for number in range(100)))


# In the record, only the id and the start time change, which make up a cursor. The searches read the columns.
_COPY = SQL("""
INSERT INTO coterie.run_rows (id, key, record, created, ended, sort_at, arguments, error_message, {unchanged})
SELECT new_id, replace(key, id, new_id),
  overlay(overlay(record PLACING new_id::bytea FROM position(id::bytea IN record))
    PLACING float8send(created + %(later_s)s) FROM position(float8send(created) IN record)),
  created + %(later_s)s, ended + %(later_s)s, sort_at + %(later_s)s,
  arguments || jsonb_build_object('customer', (arguments ->> 'customer')::int + %(first)s),
  replace(error_message, 'address', 'address ' || new_id), {unchanged}
FROM originals, md5(id || %(first)s::text) AS new_id
""")


def copy_rows(postgres: Postgres, total: int) -> None:
    """Fill the table with later copies of its rows. It is neither vacuumed nor analyzed."""
    sql = postgres.sql
    sql.execute("ALTER TABLE coterie.run_rows SET (autovacuum_enabled = off)")
    sql.execute("CREATE TEMPORARY TABLE originals AS TABLE coterie.run_rows")
    columns = {column.name for column in sql.execute("TABLE originals LIMIT 0").description or ()}
    columns -= {"id", "key", "record", "created", "ended", "sort_at", "arguments", "error_message"}
    copy = _COPY.format(unchanged=SQL(", ").join(map(Identifier, columns)))
    with sql.transaction():
        for first in range(ORIGINALS, total, ORIGINALS):
            sql.execute(copy, {"first": first, "later_s": SPAN_S * first / total})
    sql.execute("CHECKPOINT")


async def console_session(url: str) -> tuple[str, str]:
    """Return the name and the value of a cookie that logs an operator in to the console."""
    async with app.connect(url) as connection:
        who = Principal("console", "localhost", roles=(OPERATOR,))
        return SESSION, await ApiKeys(connection.runtime, "session").create(who, 3600)
