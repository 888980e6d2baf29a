"""What a worker and PostgreSQL spend on a backlog of short tasks, beside PgQueuer and bare SQL.

    python -m benchmarks.work.backlog [--quick] [--json]

One transaction inserts the tasks, which is not counted. Each worker then takes up to 100 at a time, and calls
an `async` function for each, which computes for 0, 1 or 10 ms. `bare SQL` is the floor: one statement ends a
batch and takes the next, and nothing recovers from a crash. Only Coterie stores results, and fences a worker
that was replaced.
"""

import asyncio
import sys
import time
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from tempfile import NamedTemporaryFile

import sqlalchemy as sa
from lab import servers as lab
from sqlalchemy.orm import Session

from .._harness import Row, Sample, compare, main, take_turns, worker
from ._backlog_workers import Program
from .tasks import cpu_time_s, read_waits, start_server

TITLE = "A backlog of short tasks"
TASKS = {0: 3000, 1: 1500, 10: 400}
"""How many tasks are measured, by the milliseconds for which each computes."""
INSERTS = {
    "bare SQL": """WITH new AS (INSERT INTO jobs (cpu_ms) SELECT :cpu_ms FROM generate_series(1, :tasks + 0))
        SELECT pg_notify('jobs', '')""",
    "pgqueuer": """INSERT INTO pgqueuer (priority, entrypoint, payload, status)
        SELECT 0, 'job', convert_to(CAST(:cpu_ms AS text), 'UTF8'), 'queued'
        FROM generate_series(1, :tasks + 0)""",
}


class System:
    """A server and a worker, which run until `stack` is closed."""

    def __init__(self, name: str, runner: asyncio.Runner, stack: ExitStack) -> None:
        self._name = name
        server = start_server(lab.start("postgres"), runner, stack)
        self._program = Program(server.url)
        stack.callback(self._program.engine.dispose)
        self._waits = stack.enter_context(NamedTemporaryFile())  # noqa: SIM115 - the stack closes it
        process, _ = stack.enter_context(worker("work._backlog_workers", name, server.url, self._waits.name))
        self._pids = (process.pid, server.keeper_pid)

    def cost(self, tasks: int, cpu_ms: int) -> Sample:
        """Return the CPU time of a task in milliseconds, including its own."""
        program = self._program
        with Session(program.engine) as session, session.begin():
            if self._name == "coterie":
                program.db.start_many(session, program.task, [(cpu_ms,)] * tasks)
            else:
                session.execute(sa.text(INSERTS[self._name]), {"cpu_ms": cpu_ms, "tasks": tasks})
            before = cpu_time_s(self._pids)
        read_waits(self._waits, tasks)
        time.sleep(1)  # Until the last outcomes are stored.
        return Sample(1000 * (cpu_time_s(self._pids) - before) / tasks)


def run(quick: bool = False) -> list[Row]:
    """Measure the systems by turns."""
    names = ["coterie", "bare SQL"]
    if find_spec("pgqueuer"):
        names.insert(0, "pgqueuer")
    else:
        sys.stderr.write("NOT MEASURED: pgqueuer. `make bench` installs it.\n")
    rows = []
    with asyncio.Runner() as runner, ExitStack() as stack:
        systems = {name: System(name, runner, stack) for name in names}
        for cpu_ms, tasks in TASKS.items():
            turns = {name: partial(system.cost, tasks, cpu_ms) for name, system in systems.items()}
            costs = take_turns(turns, rounds=1 if quick else 3, warm_up=0 if cpu_ms else 1)
            rows += compare(f"a task of {cpu_ms} ms", costs, in_flight=100, unit="CPU-ms")
    return rows


if __name__ == "__main__":
    main(TITLE, run)
