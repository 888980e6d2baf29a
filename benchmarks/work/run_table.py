"""The table of runs on PostgreSQL: whether a task's cost depends on the other runs in it.

    python -m benchmarks.work.run_table [--quick] [--json]

Each table has its own server, Django process and node. It is filled with copies of a real row, and vacuumed.
The measured tasks use the queue that has the full key, under another key. `steady` and `burst` are as in
`django_tasks.py`, but include the request. `--quick` has a hundredth of the rows.

A wait lasts from before `db.start` to the first line of the task, so it includes the request's commit.
"""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

from psycopg.sql import SQL, Identifier

from .._harness import Goal, Row, Sample, compare, figure, main
from ._deployment import Cost, Deployment, measure_by_turns

__all__ = ["TITLE", "run"]

TITLE = "The table of runs: a task's cost beside many other runs"


class Filling(NamedTuple):
    """The other runs in a table. `kind` is a sender in `_site/tasks.py`, whose runs stay in `status`."""

    title: str
    rows: int
    kind: str
    status: str


FILLINGS = (
    Filling("finished", 1_000_000, "bulk", "done"),
    Filling("scheduled", 200_000, "later", "scheduled"),
    Filling("queued elsewhere", 200_000, "unserved", "queued"),
    Filling("behind a full key", 100_000, "endless", "queued"),
)

# A new id is as long as the old one, so that the record remains valid.
_COPY = SQL("""
INSERT INTO coterie.run_rows (id, key, record, sort_at, {unchanged})
SELECT new_id, replace(key, id, new_id),
  overlay(record PLACING new_id::bytea FROM position(id::bytea IN record)),
  sort_at + number / 1e6, {unchanged}
FROM (SELECT * FROM coterie.run_rows WHERE status = %s LIMIT 1) AS original,
  generate_series(1, %s::int) AS number, lpad(number::text, length(id), '0') AS new_id
""")


def fill(deployment: Deployment, filling: Filling, rows: int) -> None:
    """Start a few real runs, and copy the row of one."""
    deployment.request(filling.kind, 10)  # More than the limit of a key.
    time.sleep(1)  # Until the node has taken those that it can.
    sql = deployment.postgres.sql
    columns = {column.name for column in sql.execute("TABLE coterie.run_rows LIMIT 0").description or ()}
    unchanged = SQL(", ").join(map(Identifier, columns - {"id", "key", "record", "sort_at"}))
    copied = sql.execute(_COPY.format(unchanged=unchanged), (filling.status, rows))
    assert copied.rowcount == rows
    sql.execute("VACUUM ANALYZE coterie.run_rows")
    sql.execute("CHECKPOINT")


def cpu_rows(load: str, costs: dict[str, list[Cost]]) -> list[Row]:
    """Compare the CPU time of a task with that on the empty table."""
    samples = {name: [Sample(cost.cpu_ms) for cost in rounds] for name, rounds in costs.items()}
    goals = [Goal(name, of="empty", at_most=1.5) for name in costs if name != "empty"]
    return compare(f"{load}: a task", samples, unit="CPU-ms", goals=goals)


def idle_statements(deployment: Deployment, seconds: float) -> Row:
    """Count the statements of a node that has no work."""
    before = deployment.postgres.counts().statements
    time.sleep(seconds)
    statements = deployment.postgres.counts().statements - before
    return figure("statements of an idle node", "per s", [statements / seconds])


def after_bulk_start(deployment: Deployment, count: int) -> list[Row]:
    """Measure `db.start_many`, and the wait of the next task for another queue."""
    began = time.perf_counter()
    deployment.request("bulk", count)
    took_s = time.perf_counter() - began
    [wait_s] = deployment.measure(requests=1, tasks=1).waits_s
    return [
        figure(f"start_many of {count:,}", "s", [took_s]),
        figure("then a task for an idle queue begins", "ms", [wait_s * 1000], at_most=1000),
    ]


def run(quick: bool = False) -> list[Row]:
    """Measure all parts."""
    divisor = 100 if quick else 1
    rounds = 1 if quick else 3
    with asyncio.Runner() as runner, ExitStack() as stack:
        empty = Deployment("queues", runner, stack)
        tables = {"empty": empty}
        threads = stack.enter_context(ThreadPoolExecutor())
        fills = []
        for filling in FILLINGS:
            count = filling.rows // divisor
            deployment = Deployment("queues", runner, stack)
            fills.append(threads.submit(fill, deployment, filling, count))
            tables[f"{count:,} {filling.title}"] = deployment
        for each in fills:
            each.result()
        rows = [idle_statements(empty, 2 if quick else 10)]
        steady = measure_by_turns(tables, requests=10, tasks=1, rounds=rounds)
        rows += cpu_rows("steady", steady)
        rows += cpu_rows("burst", measure_by_turns(tables, requests=1, tasks=200, rounds=rounds))
        waits = {name: [cost.median_wait_ms() for cost in costs] for name, costs in steady.items()}
        rows += compare("an idle node begins a task", waits, unit="ms", goals=[Goal("empty", at_most=20)])
        return rows + after_bulk_start(empty, 100_000 // divisor)


if __name__ == "__main__":
    main(TITLE, run)
