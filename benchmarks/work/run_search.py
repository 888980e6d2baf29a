"""What an operator waits for: searches among many runs, and a pause. Also what an open console costs.

    python -m benchmarks.work.run_search [--quick] [--json]

PostgreSQL has a million runs of 30 tasks, and SQLite 50,000. A tenth has failed, in three ways, of which one
has an id in each message on PostgreSQL. `--quick` has a tenth of the runs. Each search is repeated eight
times, because PostgreSQL may switch to a generic plan at the sixth. `plain SQL` is the obvious statement on
the same table, without decoding any run.

A pause is timed until an idle node knows of it. Behind the pooler, that node polls at its longest interval.
"""

import asyncio
import json
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from tempfile import TemporaryDirectory
from typing import NamedTuple
from urllib.request import Request, urlopen

from lab.servers.pooler import Pooler

from coterie import Node, NodeConfig
from coterie._core.concurrency.background import wait_at_most
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.fingerprints import fingerprint_of
from coterie._core.runs.client import Runs
from coterie._core.runs.filters import Cursor
from coterie._ops.admin.queues import list_queues, pause_queue, resume_queue
from coterie._ops.admin.runs import count_runs, list_runs, run_chart, run_errors, run_overview, suggest_filter
from coterie._ops.admin.workers import list_workers

from .._harness import Goal, Row, Sample, compare, figure, main, start_node
from ._incident import ORIGINALS, SPAN_S, app, console_session, copy_rows, relay, relayed, store_runs
from ._postgres import Postgres

TITLE = "Finding and counting runs, and pausing a queue"

_ROUNDS = 8
_CONSOLE_QUERIES = ("run_overview", "run_chart", "run_errors", "list_queues", "list_runs", "count_runs")
# As in `console/live.js`.
_POLL_S = 2
_PAUSE_FACTOR = 4


class Search(NamedTuple):
    """What an operator asks for, and the same in SQL."""

    ask: Callable[[Runtime], Awaitable[object]]
    sql: str
    goal_ms: int = 1000


async def overview(runtime: Runtime) -> None:
    """Load the figures that Django's admin shows above the runs."""
    await asyncio.gather(
        run_overview(runtime),
        run_errors(runtime),
        run_chart(runtime),
        list_queues(runtime),
        list_workers(runtime),
    )


async def open_group(runtime: Runtime) -> None:
    """Load what follows the filter, for one group of errors."""
    error = f"OSError@{fingerprint_of('the mail server is busy')}"
    for query in (list_runs, count_runs, run_errors, run_chart):
        await query(runtime, task="task7", error=error)


def searches() -> dict[str, Search]:
    """Return the searches by their titles."""
    page = "SELECT record FROM coterie.run_rows WHERE {} ORDER BY created DESC LIMIT 100".format
    chart = "SELECT count(*) FROM coterie.run_rows WHERE ended > {} GROUP BY status, floor(ended / {})".format
    now = time.time()
    early = now - 0.9 * SPAN_S
    return {
        "overview": Search(
            overview, "SELECT count(*) FROM coterie.run_rows GROUP BY task, status, error_type"
        ),
        "chart of a day": Search(run_chart, chart(now - 86400, 1800)),
        "chart of all runs": Search(partial(run_chart, since="7d"), chart(now - SPAN_S, 10800)),
        "one group": Search(open_group, page("task = 'task7' AND error_type = 'OSError'")),
        "suggestion": Search(partial(suggest_filter, error="busy"), page("error_message LIKE '%busy%'")),
        "first page": Search(list_runs, page("true")),
        "by task": Search(partial(list_runs, task="task7"), page("task = 'task7'")),
        "by error": Search(partial(list_runs, error="KeyError"), page("error_type LIKE '%KeyError'")),
        "by queue": Search(partial(list_runs, queue="reports"), page("queue = 'reports'")),
        "since 2h": Search(partial(list_runs, since="2h"), page(f"coalesce(ended, created) > {now - 7200}")),
        "deep page": Search(partial(list_runs, after=Cursor(early, "").encode()), page(f"created < {early}")),
        "no such error": Search(partial(list_runs, error=": none"), page("error_message LIKE '%none%'")),
        "no such id": Search(partial(list_runs, search="none"), page("id LIKE '%none%'")),
        "by argument": Search(
            partial(list_runs, arguments={"customer": "42"}), page("arguments ->> 'customer' = '42'"), 5000
        ),
    }


async def timed(work: Awaitable[object]) -> Sample:
    """Return how many milliseconds some work takes."""
    began = time.perf_counter()
    await work
    return Sample(1000 * (time.perf_counter() - began))


async def measure_searches(title: str, url: str, beside: Postgres | None = None) -> list[Row]:
    """Time each search."""
    rows = []
    async with app.connect(url) as connection:
        for name, search in searches().items():
            samples: dict[str, list[Sample]] = {}
            for _ in range(_ROUNDS):
                if beside is not None:
                    sample = await timed(asyncio.to_thread(beside.sql.execute, search.sql.encode()))
                    samples.setdefault("plain SQL", []).append(sample)
                sample = await timed(search.ask(connection.runtime))
                samples.setdefault("coterie", []).append(sample)
            goal = Goal("coterie", at_most=search.goal_ms)
            rows += compare(f"{title}: {name}", samples, unit="ms", goals=[goal])
    return rows


async def measure_pause(title: str, url: str) -> Row:
    """Time a pause, which a program with its own connections makes."""
    node = Node(app, NodeConfig(engine=url, http="off", queues="work"))
    await node.start()
    controls = node.runtime.bindings[Runs].controls

    async def change(action: Awaitable[str], *, is_paused: bool) -> None:
        await action
        while controls.current.is_paused("work") != is_paused:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.001)

    samples = []
    try:
        async with app.connect(url) as connection:
            for _ in range(5):
                await asyncio.sleep(0.1)
                samples.append(await timed(change(pause_queue(connection.runtime, "work"), is_paused=True)))
                await change(resume_queue(connection.runtime, "work"), is_paused=False)
    finally:
        await node.close()
    return figure(f"{title}: a pause takes effect", "ms", [each.value for each in samples], at_most=2000)


async def measure_pause_behind_pooler(postgres: Postgres) -> Row:
    """Time a pause that no notification announces."""
    async with Pooler(postgres.server.addresses[0]) as pooler:
        return await measure_pause("PgBouncer", f"postgresql://postgres@{pooler.address}/coterie?poll_s=1")


def post(address: str, cookie: str, query: str) -> None:
    """Make one request to the console's API."""
    request = Request(
        f"http://{address}/console/api/{query}", b"{}", {"Content-Type": "application/json", "Cookie": cookie}
    )
    with urlopen(request) as response:
        json.load(response)


async def poll(address: str, cookie: str, query: str, closed: asyncio.Event) -> None:
    """Repeat a query as a tab of the console does."""
    while not closed.is_set():
        took = await timed(asyncio.to_thread(post, address, cookie, query))
        await wait_at_most(closed, max(_POLL_S, _PAUSE_FACTOR * took.value / 1000))


async def throughput(address: str, cookie: str, queries: tuple[str, ...], seconds: float) -> Sample:
    """Return how many tasks the node runs each second while it also answers the queries."""
    closed = asyncio.Event()
    before = await relayed()
    began = time.perf_counter()
    async with asyncio.TaskGroup() as group:
        for query in queries:
            group.create_task(poll(address, cookie, query, closed))
        await asyncio.sleep(seconds)
        closed.set()
    tasks = await relayed() - before
    return Sample(tasks / (time.perf_counter() - began))


async def measure_console(title: str, url: str, seconds: float) -> list[Row]:
    """Compare the throughput of a saturated node with and without a console that it serves itself."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    options = ("--http", address, "--console", "--queues", "work,default")
    node = await start_node("benchmarks.work._incident:app", url, *options)
    samples: dict[str, list[Sample]] = {"closed": [], "open": []}
    try:
        cookie = "=".join(await console_session(url))
        async with app.connect(url):
            await asyncio.gather(*(relay.start() for _ in range(50)))
            for _ in range(3):
                samples["closed"].append(await throughput(address, cookie, (), seconds / 3))
                samples["open"].append(await throughput(address, cookie, _CONSOLE_QUERIES, seconds))
    finally:
        node.kill()
        await node.wait()
    goal = Goal("open", of="closed", at_least=0.95)
    return compare(f"{title}: tasks beside a console", samples, in_flight=50, goals=[goal])


def run(quick: bool = False) -> list[Row]:
    """Measure all parts."""
    divisor = 10 if quick else 1
    seconds = 30 / divisor
    with asyncio.Runner() as runner, ExitStack() as stack:
        postgres = Postgres(runner, stack)
        url = postgres.server.url
        count = 1_000_000 // divisor
        runner.run(store_runs(url, ORIGINALS, of=count))
        copy_rows(postgres, count)
        rows = runner.run(measure_searches("PostgreSQL before a vacuum", f"{url}?timeout_s=60"))
        postgres.sql.execute("VACUUM ANALYZE coterie.run_rows")
        postgres.sql.execute("ALTER TABLE coterie.run_rows RESET (autovacuum_enabled)")
        rows += runner.run(measure_searches("PostgreSQL", url, postgres))
        rows.append(runner.run(measure_pause("PostgreSQL", url)))
        rows.append(runner.run(measure_pause_behind_pooler(postgres)))
        rows += runner.run(measure_console("PostgreSQL", url, seconds))
    with asyncio.Runner() as runner, TemporaryDirectory() as folder:
        url = f"sqlite:///{folder}/engine.db"
        count = 50_000 // divisor
        runner.run(store_runs(url, count, of=count))
        rows += runner.run(measure_searches("SQLite", url))
        rows.append(runner.run(measure_pause("SQLite", url)))
        rows += runner.run(measure_console("SQLite", url, seconds))
    return rows


if __name__ == "__main__":
    main(TITLE, run)
