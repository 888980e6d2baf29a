"""How soon work resumes after a failover under Patroni, next to a plain connection that probes with writes.

    python -m benchmarks.cluster.failover [--quick] [--json]

A Django site with two nodes places four orders a second. Replication is synchronous.
The benchmark needs root and HAProxy.

The outage is the longest pause between two writes of the probe, which takes the same route as the site. The
other figures count from the end of that pause. A kind of work has resumed when it is first done for an order
that was placed after the fault. The last figure says when all work of the earlier orders was done.
"""

import asyncio
import itertools
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace

import psycopg
from lab.servers import Address, linux
from lab.servers.namespaces import find_obstacle

from .._harness import Row, figure, loop_factory, main
from ._failover import FAULTS, ROUTES, WORK, Fault, Route, Site, deploy, numbers, work_of

TITLE = "A failover of PostgreSQL under load: the outage, and how much later work resumes"
_KINDS = {"tasks": "mailed", "SQL steps": "reserved", "events": "counted"}
_GOAL_S = 15
_SETTLE_S = 5.0
_PROBE_EVERY_S = 0.1
_PROBE = "user=postgres dbname=coterie connect_timeout=2 tcp_user_timeout=1000 keepalives_idle=1"


@contextmanager
def _probing(site: Site) -> Iterator[list[float]]:
    """Yield the growing list of the times of successful writes. Each address has a thread of its own."""
    writes: list[float] = []
    ended = threading.Event()

    def write(address: Address) -> None:
        with psycopg.connect(_PROBE, host=address.host, port=address.port, autocommit=True) as connection:
            while not ended.wait(_PROBE_EVERY_S):
                connection.execute("INSERT INTO effects (kind, number) VALUES ('probe', 0)")
                writes.append(time.time())

    def probe(address: Address) -> None:
        with linux.entered(site.namespace):
            while not ended.wait(_PROBE_EVERY_S):
                with suppress(psycopg.Error):
                    write(address)

    with ThreadPoolExecutor(len(site.addresses)) as threads:
        threads.map(probe, site.addresses)
        try:
            yield writes
        finally:
            ended.set()


async def _outage(site: Site, fault: Fault) -> tuple[float, float]:
    """Inject the fault, and return the times of the probe's last write before it and first write after it."""
    with _probing(site) as writes:
        await asyncio.sleep(_SETTLE_S)
        await site.fail_over(fault)
        promoted_at = time.time()
        await site.until(lambda: writes[-1] > promoted_at)
    return max(itertools.pairwise(writes), key=lambda pair: pair[1] - pair[0])


async def _measure_fault(site: Site, part: str, fault: Fault) -> list[Row]:
    down_at, up_at = await _outage(site, fault)
    middle = (down_at + up_at) / 2
    await site.until(lambda: any(note.kind == "placed" and note.at > middle for note in site.notes()))
    first = next(note.number for note in site.notes() if note.kind == "placed" and note.at > middle)
    orders = numbers(site.rows(), "placed")
    await site.until(lambda: work_of(orders) <= site.done())
    notes = [note for note in site.notes() if note.kind in WORK]
    rows = [replace(figure(f"{part}: outage", "s", [up_at - down_at]), name="psycopg", beside="psycopg")]
    for name, kind in _KINDS.items():
        resumed_at = min(note.at for note in notes if note.kind == kind and note.number >= first)
        rows.append(figure(f"{part}: {name} resume", "s", [resumed_at - up_at], at_most=_GOAL_S))
    ended_at = max(note.at for note in notes if note.number < first)
    rows.append(figure(f"{part}: earlier work ends", "s", [ended_at - up_at], at_most=_GOAL_S))
    return rows


async def measure(route: Route, faults: Sequence[Fault]) -> list[Row]:
    """Let one cluster meet the faults in turn."""
    rows = []
    async with asyncio.timeout(900), deploy(route, synchronous=True) as site:
        for fault in faults:
            await site.repair()
            rows += await _measure_fault(site, f"{route}, {fault}", fault)
    return rows


def run(quick: bool = False) -> list[Row]:
    """Measure each route and fault once, since fixed timeouts decide the result. A quick run only kills."""
    if obstacle := find_obstacle():
        sys.stderr.write(f"Failovers are left out, for lack of network namespaces: {obstacle}\n")
        return []
    faults = FAULTS[:1] if quick else FAULTS
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return [row for route in ROUTES for row in runner.run(measure(route, faults))]


if __name__ == "__main__":
    main(TITLE, run)
