"""What an empty task costs in a Django project on PostgreSQL, beside Celery on Redis.

    python -m benchmarks.work.django_tasks [--quick] [--json]

A request inserts a row in `atomic()`, and sends tasks. Each system has its own web process, worker and
servers, and all of them are counted. The cost of the request alone is subtracted.

`celery`: `.delay()` with four worker processes. Redis is Valkey, with its default of no append-only file.
`delay`: the same project and the same worker, with the broker coterie://.
`start`: `db.start` of a plain function, which runs on a thread.

`steady` is five requests a second with one task each, so nothing is batched, and idle work counts.
`burst` is one request that sends 200 tasks.
`steady, 50 ms` has a task that sleeps. With `delay`, its acknowledgement takes a third commit.
"""

import asyncio
import statistics
from contextlib import ExitStack

from .._harness import Goal, Row, Sample, compare, main
from ._deployment import Cost, Deployment, measure_by_turns

TITLE = "Tasks in Django: their cost beside Celery's"


def rows_of(load: str, costs: dict[str, list[Cost]], **times_celery: float) -> list[Row]:
    """Return the rows for one load. `times_celery` has the goal of each system."""

    def without_request(system: str, field: str) -> list[float]:
        request = statistics.median(getattr(cost, field) for cost in costs["none"])
        return [getattr(cost, field) - request for cost in costs[system]]

    rates = {}
    waits = {}
    for system in ("celery", "start", "delay"):
        rates[system] = [Sample(1000 / cpu_ms) for cpu_ms in without_request(system, "cpu_ms")]
        waits[system] = [cost.median_wait_ms() for cost in costs[system]]
    goals = [Goal(system, of="celery", at_least=times) for system, times in times_celery.items()]
    rows = compare(f"{load}: tasks", rates, unit="per CPU-s", goals=goals)
    rows += compare(f"{load}: until a task begins", waits, unit="ms")
    for field in ("statements", "commits", "wal_kb"):
        counts = {system: list(map(Sample, without_request(system, field))) for system in ("start", "delay")}
        rows += compare(f"{load}: {field}", counts, unit="per task")
    return rows


def run(quick: bool = False) -> list[Row]:
    """Measure each load, with the systems taking turns."""
    rounds = 1 if quick else 3
    with asyncio.Runner() as runner, ExitStack() as stack:
        systems = {name: Deployment(name, runner, stack) for name in ("none", "celery", "start", "delay")}
        steady = measure_by_turns(systems, requests=5 if quick else 20, tasks=1, rounds=rounds)
        burst = measure_by_turns(systems, requests=1, tasks=200, rounds=rounds)
        slow = measure_by_turns(systems, requests=5 if quick else 20, tasks=1, rounds=rounds, kind="slow")
        extra_mb = systems["delay"].worker_memory_mb() - systems["celery"].worker_memory_mb()
    rows = rows_of("steady", steady, start=1, delay=0.55)
    rows += rows_of("burst", burst, start=2, delay=0.55)
    rows += rows_of("steady, 50 ms", slow)
    goal = Goal("delay", at_most=120)
    return rows + compare("a worker's extra memory", {"delay": [Sample(extra_mb)]}, unit="MB", goals=[goal])


if __name__ == "__main__":
    main(TITLE, run)
