"""What keys at their limit cost other tasks, and what it costs to watch a million queued runs.

    python -m benchmarks.work.crowded [--quick] [--json]

The tables are filled with copies of real rows, and vacuumed. `--quick` has a tenth of the rows.

`full keys`: each of 100,000 keys has a sleeping workflow that holds its only slot, and a second that waits.
A hundred of them have 200 more. Pages are those that the server touches for a task without a queue, once
the idle node has settled. The node is new when the first such task starts.
`queued runs`: they are in 50 queues that none of the three nodes serves. The metrics are scraped for one
period of the backlog's sampler. `rows` are those that statements on `run_rows` returned, and `server ms` is
the time of all statements. A command's time includes the start of Python.
"""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from urllib.request import urlopen

import psycopg
from psycopg.sql import SQL, Identifier

from .._harness import Goal, Row, Sample, Verdict, compare, figure, main
from ._cell import PROGRAMS, Cell, Process
from ._cell_programs import MANY_QUEUES
from ._postgres import Postgres

TITLE = "A crowded table: keys at their limit, and watching a backlog"
TASKS = 12
SAMPLER_PERIOD_S = 30
_KEY = "customer"
_PAGES = "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements"
_LONG_STATEMENTS = """SELECT count(*) FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND state = 'active' AND query_start < now() - interval '1 s'"""
_ROWS = "SELECT sum(rows) FROM pg_stat_statements WHERE query LIKE '%run_rows%'"
_SERVER_MS = "SELECT sum(total_exec_time) FROM pg_stat_statements"

# A new id or key is as long as the old one, so that the record remains valid. An empty key stays empty.
_COPY = SQL("""
INSERT INTO coterie.run_rows (id, key, queue_key, record, sort_at, {unchanged})
SELECT new_id, replace(key, id, new_id), new_key,
  overlay(overlay(record PLACING new_id::bytea FROM position(id::bytea IN record))
    PLACING new_key::bytea FROM position(queue_key::bytea IN record)),
  sort_at + number / 1e6, {unchanged}
FROM (SELECT * FROM coterie.run_rows WHERE status = %(status)s AND queue_key IN ('', %(key)s)) AS original,
  generate_series(%(first)s::int, %(last)s::int) AS number,
  overlay(id PLACING lpad(number::text, 8, '0') FROM length(id) - 7) AS new_id,
  lpad(mod(number, %(keys)s)::text, length(queue_key), '0') AS new_key
""")


def new_cell(runner: asyncio.Runner, stack: ExitStack, name: str | None = None) -> Cell:
    """Return a cell on a new server, whose statistics leave out the benchmark's own statements."""
    postgres = Postgres(runner, stack)
    postgres.sql.execute("SET pg_stat_statements.track = none")
    return Cell(postgres.server.url, postgres.sql, stack, name)


def copy_runs(sql: psycopg.Connection, status: str, numbers: range, keys: int = 1) -> None:
    """Copy each real run that has `status` once for each number, and spread the copies over `keys`."""
    columns = {column.name for column in sql.execute("TABLE coterie.run_rows LIMIT 0").description or ()}
    unchanged = SQL(", ").join(map(Identifier, columns - {"id", "key", "queue_key", "record", "sort_at"}))
    parameters = {"status": status, "key": _KEY, "first": numbers[0], "last": numbers[-1], "keys": keys}
    copied = sql.execute(_COPY.format(unchanged=unchanged), parameters)
    assert copied.rowcount >= len(numbers)


def timed_out(part: str, after_s: float) -> Row:
    """Return the row of something that did not end, which is a missed goal."""
    row = figure(part, "s, timed out", [after_s])
    return replace(row, goals=(Verdict("no timeout", row.median, reached=False),))


def run_task(cell: Cell, timeout_s: float) -> None:
    """Start a task without a queue, and wait for its end."""
    done = cell.count("job", "done")
    cell.start(cell.shop.job)
    cell.wait_for("job", "done", done + 1, timeout_s)


def pages_per_task(cell: Cell, timeout_s: float) -> Sample:
    """Run tasks one after the other. Raises `TimeoutError` if one takes longer than `timeout_s`."""
    cell.sql.execute("VACUUM ANALYZE coterie.run_rows")
    before = cell.number(_PAGES)
    for _ in range(TASKS):
        run_task(cell, timeout_s)
    return Sample((cell.number(_PAGES) - before) / TASKS)


def idle_pages(cell: Cell) -> float:
    """Return the pages that the server touches in the next three seconds."""
    before = cell.number(_PAGES)
    time.sleep(3)
    return cell.number(_PAGES) - before


def settle(cell: Cell, usual_pages: float, timeout_s: float) -> Row:
    """Wait until the idle node is about as quiet as usual. A constant rate could also be constant work."""
    part = "full keys: then the node settles"
    began = time.monotonic()
    while (waited_s := time.monotonic() - began) < timeout_s:
        is_quiet = idle_pages(cell) <= 3 * usual_pages + 1000
        if is_quiet and not cell.number(_LONG_STATEMENTS):  # Their pages count only when they end.
            return figure(part, "s", [waited_s])
    return timed_out(part, timeout_s)


def fill_keys(cell: Cell, keys: int) -> None:
    """Bring keys to their limit, and stop the node before it sees those runs."""
    campaign = cell.shop.campaign.options(queue=cell.shop.campaigns, key=_KEY)
    cell.start(campaign)
    cell.wait_for("campaign", "waiting", 1)
    cell.stop_nodes()
    cell.start(campaign)
    copy_runs(cell.sql, "waiting", range(keys), keys)
    copy_runs(cell.sql, "queued", range(keys), keys)
    copy_runs(cell.sql, "queued", range(keys, keys + 100 * 200), 100)
    cell.sql.execute("VACUUM ANALYZE coterie.run_rows")


def full_keys(cell: Cell, keys: int, timeout_s: float) -> list[Row]:
    """Compare the pages of an unrelated task with and without keys at their limit."""
    cell.grow(1)
    run_task(cell, timeout_s)
    usual_pages = idle_pages(cell)
    pages = {"none": [pages_per_task(cell, timeout_s)]}
    fill_keys(cell, keys)
    cell.grow(1)
    name = f"{keys:,}"
    rows = []
    part = "full keys: the first unrelated task"
    try:
        began = time.monotonic()
        run_task(cell, timeout_s)
        rows.append(figure(part, "s", [time.monotonic() - began]))
        rows.append(settle(cell, usual_pages, 2 * timeout_s))
        part = "full keys: a later unrelated task"
        pages[name] = [pages_per_task(cell, timeout_s)]
    except TimeoutError:
        rows.append(timed_out(part, timeout_s))
    goal = Goal(name, of="none", at_most=3)
    return rows + compare("full keys: an unrelated task", pages, unit="pages", goals=[goal])


def scrape(node: Process) -> bytes:
    """Return a node's metrics."""
    with urlopen(f"{json.loads(node.ready)['http']}/metrics", timeout=SAMPLER_PERIOD_S) as response:
        return bytes(response.read())


def metrics(cell: Cell, nodes: Sequence[Process]) -> list[Row]:
    """Measure one period of the sampler, which begins with a node's first scrape."""
    part = "queued runs: metrics"
    cell.sql.execute("SELECT pg_stat_statements_reset()")
    end = time.monotonic() + SAMPLER_PERIOD_S - 1  # Just before the second sample.
    scraped = b""
    try:
        while time.monotonic() < end:
            scraped = b"".join(map(scrape, nodes))
            time.sleep(0.5)
    except TimeoutError:
        return [timed_out(part, SAMPLER_PERIOD_S)]
    rows = []
    for unit, query in (("rows", _ROWS), ("server ms", _SERVER_MS)):
        total = cell.number(query)
        rows.append(figure(f"{part} of {len(nodes)} nodes", unit, [total]))
        rows.append(figure(f"{part}, per node", unit, [total / len(nodes)]))
    if b'coterie_workflows_queued{queue="backlog' not in scraped:
        rows.append(timed_out(f"{part}, the first sample", SAMPLER_PERIOD_S))
    return rows


def command(cell: Cell, name: str, timeout_s: float) -> Row:
    """Time a command of `coterie`."""
    part = f"queued runs: coterie {name}"
    arguments = [sys.executable, "-m", f"benchmarks.{PROGRAMS}", cell.name, cell.url, name]
    began = time.monotonic()
    try:
        ended = subprocess.run(arguments, stdout=subprocess.PIPE, text=True, timeout=timeout_s, check=False)
    except subprocess.TimeoutExpired:
        return timed_out(part, timeout_s)
    took_s = time.monotonic() - began
    if "backlog" not in ended.stdout or '"unchecked"' in ended.stdout:  # It gave up, or skipped a check.
        return timed_out(part, took_s)
    return figure(part, "s", [took_s])


def queued_runs(cell: Cell, count: int, timeout_s: float) -> list[Row]:
    """Measure the metrics and the commands that count a backlog."""
    nodes = cell.grow(3, "--queues=default", http="127.0.0.1:0")
    for queue in cell.shop.backlogs:
        cell.start(cell.shop.job.options(queue=queue))
    copy_runs(cell.sql, "queued", range(1, count // len(cell.shop.backlogs)))
    cell.sql.execute("VACUUM ANALYZE coterie.run_rows")
    rows = [figure("queued runs", "runs", [cell.count("job", "queued")])]
    rows += metrics(cell, nodes)
    return rows + [command(cell, name, timeout_s) for name in ("queues", "doctor")]


def run(quick: bool = False) -> list[Row]:
    """Measure each part on a new server."""
    divisor = 10 if quick else 1
    timeout_s = 15 if quick else 60
    with asyncio.Runner() as runner:
        with ExitStack() as stack:
            rows = full_keys(new_cell(runner, stack), 100_000 // divisor, timeout_s)
        with ExitStack() as stack:
            rows += queued_runs(new_cell(runner, stack, MANY_QUEUES), 1_000_000 // divisor, timeout_s)
    return rows


if __name__ == "__main__":
    main(TITLE, run)
