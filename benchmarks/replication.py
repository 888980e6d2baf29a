"""Eventual and causal maps on nodes that are processes of their own, and share this machine's cores and disk.

A plain update counts once it is synced to its node's disk, and a durable one once the engine, SQLite, has it
too. The raw limit is a group commit written by hand on sqlite3. A change is visible on all nodes when the two
others have shown it to a watch, counted from the start of its update.

The last part loads a million keys, or `REPLICATION_KEYS`, and runs once. The raw limit there is to insert
the same rows into one SQLite file, sorted and in one transaction, and to read them into a dict. A node with
an empty disk loads the engine's snapshot, and the part of the Log that follows it.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing, closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from coterie import App
from coterie.replicated import CausalMap, EventualMap, Register
from coterie.services import service

from ._harness import Goal, Row, Sample, compare, main, take_turns
from ._sqlite import GET, KEYS, UPSERT, RawWriter, connect_raw

TITLE = "Eventual and causal maps: updates, reads, visibility, a million keys"
PATIENCE_S = 600
BATCH = 10_000

app = App("bench")
strong = app.map("strong", str)
eventual = EventualMap(app, "eventual", Register[str])
causal = CausalMap(app, "causal", Register[str])
pings = EventualMap(app, "pings", Register[int])
serial = itertools.count()


def value() -> str:
    return f"{next(serial):032}"


def change(register: Register[str]) -> None:
    register.set(value())


@service(app)
class Load:
    """Works inside a node, so that no figure includes a call."""

    def __init__(self) -> None:
        self._arrivals: dict[int, float] = {}
        self._watching: asyncio.Task[None] | None = None

    async def measure(self, what: str, in_flight: int, seconds: float, folder: str) -> Sample:
        file = Path(folder, "raw.db")
        with closing(RawWriter(file)) as writer, closing(connect_raw(file)) as sql:

            async def select(key: str) -> object:
                return sql.execute(GET, (key,)).fetchone()

            operations: dict[str, Callable[[str], Awaitable[object]]] = {
                "update raw SQLite": lambda key: writer.write((UPSERT, (key, value().encode(), 1))),
                "update strong": lambda key: strong.update(key, lambda _: value()),
                "update eventual": lambda key: eventual.update(key, change),
                "update causal": lambda key: causal.update(key, change),
                "update durable": lambda key: eventual.update(key, change, durable=True),
                "read raw SQLite": select,
                "read strong": strong.get,
                "read eventual": partial(read, eventual),
                "read causal": partial(read, causal),
                "read fresh": partial(read, eventual, fresh=True),
            }
            return await timed(operations[what], in_flight, seconds)

    async def fill(self, first: int, count: int) -> None:
        numbers = iter(range(first, first + count))

        async def work() -> None:
            for number in numbers:
                await eventual.update(key_of(number), change)

        await asyncio.gather(*(work() for _ in range(500)))

    async def has(self, number: int) -> bool:
        return await read(eventual, key_of(number)) is not None

    async def ping(self, number: int) -> float:
        began = time.monotonic()  # All processes of a machine share this clock.
        await pings.update("ping", lambda ping: ping.set(number))
        return began

    async def arrival(self, number: int) -> float | None:
        self._watching = self._watching or asyncio.create_task(self._watch())
        return self._arrivals.get(number)

    async def _watch(self) -> None:
        async with aclosing(pings.watch()) as changes:
            async for each in changes:
                assert each.value is not None
                self._arrivals[each.value.value or 0] = time.monotonic()


def key_of(number: int) -> str:
    return f"user-{number * 2654435761 % 2**32:010}"  # Keys do not arrive in order.


async def read(mapping: Any, key: str, *, fresh: bool = False) -> object:
    return (await mapping.get(key, fresh=fresh)).value


async def timed(operation: Callable[[str], Awaitable[object]], in_flight: int, seconds: float) -> Sample:
    keys, latencies = itertools.cycle(map(key_of, range(KEYS))), list[float]()
    began = time.perf_counter()

    async def work() -> None:
        while (now := time.perf_counter()) < began + seconds or not latencies:
            await operation(next(keys))
            latencies.append(time.perf_counter() - now)

    await asyncio.gather(*(work() for _ in range(in_flight)))
    return Sample.of(len(latencies) / (time.perf_counter() - began), latencies)


class Node:
    """A `coterie run`, with a folder of its own for its replicas."""

    def __init__(self, folder: str, name: str) -> None:
        import httpx

        self.folder, self.data = folder, Path(folder, name)
        self._command = [sys.executable, "-m", "coterie", "run", "benchmarks.replication:app", "--json"]
        self._command += [f"--name={name}", f"--data={self.data}", f"--engine=sqlite:///{folder}/bench.db"]
        self._command += ["--http=127.0.0.1:0", "--until-eof", "--log-level=error"]
        self.client = httpx.Client(timeout=PATIENCE_S, headers={"coterie-timeout": "60"})
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.process.stdout
        self._url = json.loads(self.process.stdout.readline())["http"]

    def stop(self, number: int = signal.SIGTERM) -> None:
        self.process.send_signal(number)
        self.process.communicate()

    def call(self, method: str, **arguments: object) -> Any:
        response = self.client.post(f"{self._url}/Load/{method}", json=arguments)
        if response.is_error:
            raise RuntimeError(f"{method}({arguments}) failed: {response.text}")
        return response.json() if response.content else None

    def wait(self, method: str, number: int) -> Any:
        for _ in range(PATIENCE_S * 20):
            time.sleep(0.05)
            if found := self.call(method, number=number):
                return found
        raise TimeoutError(f"{self.data.name} did not catch up")

    def memory_mb(self) -> float:
        lines = self.client.get(f"{self._url}/metrics").text.splitlines()
        return next(float(each.split()[-1]) for each in lines if each.startswith("process_resident")) / 1e6


@contextmanager
def cluster(count: int) -> Iterator[list[Node]]:
    nodes: list[Node] = []
    with TemporaryDirectory() as folder:
        try:
            nodes.extend(Node(folder, name) for name in "abc"[:count])
            yield nodes
        finally:
            for node in nodes:
                node.stop(signal.SIGKILL)
                node.client.close()


def rates(nodes: list[Node], seconds: float, rounds: int) -> Iterator[Row]:
    def measure(what: str, in_flight: int) -> Sample:
        first = nodes[0]
        return Sample(
            **first.call("measure", what=what, in_flight=in_flight, seconds=seconds, folder=first.folder)
        )

    several = len(nodes) > 1
    for verb, in_flight in (("update", 64), ("update", 1), ("read", 1)):
        names = ["raw SQLite", "strong", "eventual", "causal", "durable" if verb == "update" else "fresh"]
        samples = take_turns({n: partial(measure, f"{verb} {n}", in_flight) for n in names}, rounds=rounds)
        yield from compare(f"{verb}s, {len(nodes)} node{'s' * several}", samples, in_flight=in_flight)


def convergence(nodes: list[Node], rounds: int) -> list[Row]:
    def spread() -> Sample:
        number = next(serial)
        began = nodes[0].call("ping", number=number)
        return Sample(1000 * (max(node.wait("arrival", number) for node in nodes[1:]) - began))

    def after_absence() -> Sample:
        nodes[2].process.send_signal(signal.SIGSTOP)
        nodes[0].call("ping", number=(number := next(serial)))
        time.sleep(rounds / 8)
        began = time.monotonic()
        nodes[2].process.send_signal(signal.SIGCONT)
        return Sample(1000 * (nodes[2].wait("arrival", number) - began))

    pushed = take_turns({"eventual": spread}, rounds=rounds)
    woken = take_turns({"eventual": after_absence}, rounds=3, warm_up=0)
    return [
        *compare("visible on all 3 nodes", pushed, unit="ms", goals=[Goal("eventual", at_most=100)]),
        *compare(f"visible after a pause of {rounds / 8:g} s", woken, unit="ms"),
    ]


def many_keys(nodes: list[Node], count: int) -> Iterator[Row]:
    first, last = nodes[0], nodes[-1]

    def seconds(*steps: Callable[[], object]) -> list[Sample]:
        began = time.perf_counter()
        for step in steps:
            step()
        return [Sample(time.perf_counter() - began)]

    def insert() -> None:
        sql.execute("BEGIN")
        sql.executemany(UPSERT, ((key, value().encode(), 1) for key in sorted(map(key_of, range(count)))))
        sql.execute("COMMIT")

    with closing(connect_raw(Path(first.folder, "raw.db"))) as sql:
        inserted, selected = seconds(insert), seconds(lambda: dict(sql.execute("SELECT key, value FROM kv")))
    part, empty_mb = f"{count:,} keys on 3 nodes", last.memory_mb()
    fills = [
        partial(first.call, "fill", first=n, count=min(BATCH, count - n)) for n in range(0, count, BATCH)
    ]
    # A replica takes one writer's updates in order, so with the last key it has all.
    waits = [partial(node.wait, "has", count - 1) for node in nodes]
    yield from compare(
        f"{part}: load", {"raw SQLite": inserted, "eventual": seconds(*fills, *waits)}, unit="s"
    )
    memory = {"empty": [Sample(empty_mb)], "loaded": [Sample(max(node.memory_mb() for node in nodes))]}
    last.stop()
    disk_mb = sum(file.stat().st_size for file in last.data.rglob("*")) / 1e6
    times = {"raw SQLite": selected, "restart": seconds(last.start, waits[-1])}
    memory["restarted"] = [Sample(last.memory_mb())]
    last.stop()
    shutil.rmtree(last.data)
    times["empty disk"] = seconds(last.start, waits[-1])
    yield from compare(f"{part}: start", times, unit="s", goals=[Goal("empty disk", at_most=15)])
    yield from compare(f"{part}: memory of a node", memory, unit="MB")
    raw_mb = Path(first.folder, "raw.db").stat().st_size / 1e6
    yield from compare(
        f"{part}: disk", {"raw SQLite": [Sample(raw_mb)], "eventual": [Sample(disk_mb)]}, unit="MB"
    )


def run(quick: bool = False) -> list[Row]:
    """Measure one node, then three, then three with many keys."""
    seconds, rounds, keys = (0.05, 1, 2000) if quick else (0.25, 3, 1_000_000)
    with cluster(1) as nodes:
        rows = list(rates(nodes, seconds, rounds))
    with cluster(3) as nodes:
        rows += convergence(nodes, 8 * rounds)
        rows += rates(nodes, seconds, rounds)
    with cluster(3) as nodes:
        return [*rows, *many_keys(nodes, int(os.environ.get("REPLICATION_KEYS", keys)))]


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
