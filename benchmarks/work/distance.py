"""Whether more producers, nodes and cells do more work when commits are slow, beside PgQueuer.

    python -m benchmarks.work.distance [--quick] [--json]

A proxy delays each round trip to PostgreSQL, and another the synchronous standby for which each commit waits.
So the protocol sets the pace, and not this machine. Whatever holds a lock while it commits stays below
ten a second. Each producer and each node is a process, and the tasks are empty.

`orders`: a producer commits one order after the other, each with a task. No node runs.
`a backlog`: each node, and each of PgQueuer's workers, has four tasks at a time.
`a full queue`: both slots of another queue are taken, and three runs wait there.
`a limited queue`: its `concurrency` is never reached, and `per_node=1` makes each task a claim.
Each cell has its own server and standby.
`SQL steps`: one node works off tasks that insert a row, with the default pool.
`near` has delays of 1 ms, as within one region.
"""

import asyncio
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec

import psycopg
import sqlalchemy as sa
from lab import servers as lab

from .._harness import PREVIOUS, Goal, Row, Sample, compare, figure, main, take_turns
from ._cell import Cell, Process
from ._cell_programs import PER_NODE, SQL_IN_FLIGHT, connect_pgqueuer
from .backlog import INSERTS
from .tasks import start_server

TITLE = "With distance: producers, nodes and cells, when commits wait for a standby"
ROUND_TRIP_S = 0.005
STANDBY_ROUND_TRIP_S = 0.1
NEAR_ROUND_TRIP_S = 0.001
WARM_UP_S = 1.5
NODES_PER_CELL = 3
_PGQUEUER_DONE = "SELECT count(*) FROM pgqueuer_log WHERE status = 'successful'"


def distant_cell(runner: asyncio.Runner, stack: ExitStack, *, is_near: bool = False) -> Cell:
    """Return a cell with a new server and standby, which run until `stack` is closed."""
    server = lab.start("postgres", members=3, network="proxy", settings={"synchronous_standby_names": "*"})
    start_server(server, runner, stack)
    runner.run(server.stop(2))  # The lab has no cluster of two.
    direct = server.driver.site.network.listening(server.members[0].name, "client")
    url = server.urls[0]
    sql = stack.enter_context(psycopg.connect(url, port=direct.port, autocommit=True))
    cell = Cell(url, sql, stack)
    if find_spec("pgqueuer"):
        connection, queries = runner.run(connect_pgqueuer(url))
        runner.run(queries.install())
        runner.run(connection.close())
    runner.run(server.shape("client", 0, latency_s=(NEAR_ROUND_TRIP_S if is_near else ROUND_TRIP_S) / 2))
    runner.run(server.shape(0, 1, latency_s=(NEAR_ROUND_TRIP_S if is_near else STANDBY_ROUND_TRIP_S) / 2))
    return cell


def median_s(sql: psycopg.Connection, statement: bytes) -> float:
    """Return how long a statement takes."""
    times_s = []
    for _ in range(9):
        began = time.perf_counter()
        sql.execute(statement)
        times_s.append(time.perf_counter() - began)
    return statistics.median(times_s)


def commit_s(cell: Cell) -> float:
    """Return how long a commit takes on the server, without the client's round trip."""
    return median_s(cell.sql, b"INSERT INTO orders VALUES (0)")


def floor(cell: Cell) -> list[Row]:
    """Measure the delays."""
    with psycopg.connect(cell.url, autocommit=True) as sql:
        round_trip_s = median_s(sql, b"SELECT 1")
    return [
        figure("floor: a round trip", "ms", [round_trip_s * 1000]),
        figure("floor: a commit on the server", "ms", [commit_s(cell) * 1000]),
    ]


def orders_per_s(producers: Sequence[Process], way: str, seconds: float) -> float:
    """Let the producers place orders, and return their joint rate."""
    began = time.monotonic()
    for producer, _ in producers:
        print(way, seconds, file=producer.stdin, flush=True)
    orders = 0
    for producer, _ in producers:
        assert producer.stdout
        orders += int(producer.stdout.readline())
    return orders / (time.monotonic() - began)


def orders(cell: Cell, sizes: Sequence[int], seconds: float) -> list[Row]:
    """Measure each way to start a task with each number of producers."""
    cell.grow(1)  # It installs the engine.
    cell.stop_nodes()
    producers = cell.spawn(sizes[-1], "produce")
    ways = ["plain INSERT", "session", "Core connection"]
    if find_spec("pgqueuer"):
        ways.append("pgqueuer")
    rows = []
    gains = {}
    for way in ways:
        orders_per_s(producers, way, 0)  # Opens the connections.
        rates = [orders_per_s(producers[:size], way, seconds) for size in sizes]
        samples = {f"producers: {size}": [Sample(rate)] for size, rate in zip(sizes, rates, strict=True)}
        rows += compare(f"orders: {way}", samples)
        gains[way] = [Sample(rates[-1] / rates[0])]
    goal = Goal("Core connection", of="session", at_least=0.9)
    part = f"orders: {sizes[-1]} producers to one"
    return rows + compare(part, gains, unit="times", beside="session", goals=[goal])


def growth_per_s(count: Callable[[], float], seconds: float) -> Sample:
    """Return how fast a count grows, after a warm-up."""
    time.sleep(WARM_UP_S)
    before = count()
    began = time.monotonic()
    time.sleep(seconds)
    return Sample((count() - before) / (time.monotonic() - began))


def enough(at_a_time: int, seconds: float) -> int:
    """Return more tasks than a measurement can finish, if each needs a commit."""
    return int(at_a_time * (WARM_UP_S + seconds + 1) / STANDBY_ROUND_TRIP_S)


def unlimited_rate(cell: Cell, nodes: int, seconds: float) -> Sample:
    """Return the rate at which the nodes work off a queue without a limit."""
    cell.grow(nodes)
    cell.start(cell.shop.job.options(queue=cell.shop.unlimited), enough(nodes * PER_NODE, seconds))
    return growth_per_s(partial(cell.count, "job", "done"), seconds)


def backlog(cell: Cell, sizes: Sequence[int], seconds: float) -> list[Row]:
    """Measure each number of nodes, and then the space that their finished runs take."""
    rates = {f"nodes: {size}": [unlimited_rate(cell, size, seconds)] for size in sizes}
    rows = compare("a backlog: coterie", rates, in_flight=PER_NODE)
    cell.wait_for("job", "queued", 0)
    cell.stop_nodes()
    bytes_per_run = "SELECT pg_total_relation_size('coterie.run_rows') / count(*) FROM coterie.run_rows"
    rows.append(figure("a finished run, with indexes", "bytes", [cell.number(bytes_per_run)]))
    cell.sql.execute("VACUUM FULL coterie.run_rows")
    rows.append(figure("the same after VACUUM FULL", "bytes", [cell.number(bytes_per_run)]))
    return rows


def pgqueuer_backlog(cell: Cell, sizes: Sequence[int], seconds: float) -> list[Row]:
    """Measure each number of PgQueuer's workers."""
    if not find_spec("pgqueuer"):
        sys.stderr.write("NOT MEASURED: pgqueuer. `make bench` installs it.\n")
        return []
    rates = {}
    workers: list[Process] = []
    for size in sizes:
        workers += cell.spawn(size - len(workers), "pgqueuer")
        with cell.shop.engine.begin() as connection:
            jobs = {"cpu_ms": 0, "tasks": enough(size * PER_NODE, seconds)}
            connection.execute(sa.text(INSERTS["pgqueuer"]), jobs)
        rates[f"nodes: {size}"] = [growth_per_s(partial(cell.number, _PGQUEUER_DONE), seconds)]
    return compare("a backlog: pgqueuer", rates, in_flight=PER_NODE)


def full_queue(cell: Cell, seconds: float) -> list[Row]:
    """Measure six nodes before and while an unrelated queue is full."""
    rates = {"without it": [unlimited_rate(cell, 6, seconds)]}
    cell.start(cell.shop.export, 5)
    cell.wait_for("export", "running", 2)
    rates["beside it"] = [unlimited_rate(cell, 6, seconds)]
    goal = Goal("beside it", of="without it", at_least=0.9)
    return compare("a full queue: other tasks of 6 nodes", rates, in_flight=PER_NODE, goals=[goal])


def limited_rate(cells: Sequence[Cell], nodes: int, seconds: float) -> Sample:
    """Return the joint rate of the limited queues of some cells, each of which has `nodes`."""
    for cell in cells:
        cell.grow(nodes)
    for cell in cells:
        cell.start(cell.shop.job.options(queue=cell.shop.limited), enough(nodes, seconds))
    return growth_per_s(lambda: sum(cell.count("job", "done") for cell in cells), seconds)


def limited_queue(first: Cell, second: Cell, seconds: float) -> list[Row]:
    """Measure a limited queue in one cell, in two, and in one cell with as many nodes as the two have."""
    one = limited_rate([first], NODES_PER_CELL, seconds)
    rates = {"one cell": [one]}
    rates["two cells"] = [limited_rate([first, second], NODES_PER_CELL, seconds)]
    rates["one cell, twice the nodes"] = [limited_rate([first], 2 * NODES_PER_CELL, seconds)]
    goal = Goal("two cells", of="one cell", at_least=1.8)
    rows = compare(f"a limited queue: {NODES_PER_CELL} nodes in a cell", rates, goals=[goal])
    first.stop_nodes()
    return [*rows, figure("a limited queue: claims in one cell", "per commit", [one.value * commit_s(first)])]


def sql_steps(cell: Cell, place: str, tasks: int, *, rounds: int) -> list[Row]:
    """Measure the peak rate of SQL steps on one node, in this release and in the previous one."""

    def work_off(in_flight: int, count: int) -> Sample:
        done = cell.count("insert_order", "done")
        cell.start(cell.shop.order.options(queue=cell.shop.at_once[in_flight]), count)
        began = time.monotonic()
        cell.wait_for("insert_order", "done", done + count)
        return Sample(count / (time.monotonic() - began))

    def rates(*, previous: bool) -> dict[int, Sample]:
        cell.grow(1, previous=previous)
        work_off(SQL_IN_FLIGHT[0], 50)
        found = {in_flight: work_off(in_flight, tasks) for in_flight in SQL_IN_FLIGHT}
        cell.stop_nodes()
        return found

    candidates = {"coterie": partial(rates, previous=False), PREVIOUS: partial(rates, previous=True)}
    turns = take_turns(candidates, rounds=rounds, warm_up=0)
    goals = [Goal("coterie", of=PREVIOUS, at_least=0.9)]
    rows = []
    for in_flight in SQL_IN_FLIGHT:
        samples = {name: [turn[in_flight] for turn in of] for name, of in turns.items()}
        rows += compare(f"SQL steps, {place}", samples, in_flight=in_flight, beside=PREVIOUS, goals=goals)
    return rows


def all_sql_steps(runner: asyncio.Runner, *, quick: bool) -> list[Row]:
    """Measure SQL steps at both distances."""
    rows = []
    for place, tasks in (("far", 200), ("near", 600)):
        with ExitStack() as stack:
            cell = distant_cell(runner, stack, is_near=place == "near")
            rows += sql_steps(cell, place, tasks, rounds=1 if quick else 3)
    return rows


def run(quick: bool = False) -> list[Row]:
    """Measure each part on new servers."""
    sizes = [1, 8] if quick else [1, 2, 4, 8]
    seconds = 2 if quick else 4
    with asyncio.Runner() as runner:
        with ExitStack() as stack:
            cell = distant_cell(runner, stack)
            rows = floor(cell)
            rows += orders(cell, sizes, seconds)
        with ExitStack() as stack:
            cell = distant_cell(runner, stack)
            rows += backlog(cell, sizes, seconds)
            rows += pgqueuer_backlog(cell, sizes, seconds)
        with ExitStack() as stack:
            rows += full_queue(distant_cell(runner, stack), 2 * seconds)
        with ExitStack() as stack:
            rows += limited_queue(distant_cell(runner, stack), distant_cell(runner, stack), 2 * seconds)
        rows += all_sql_steps(runner, quick=quick)
    return rows


if __name__ == "__main__":
    main(TITLE, run)
