"""Topics: from `publish` to the handler, next to frameworks and plain clients on the same servers.

    python -m benchmarks.events.topics [--quick] [--json]

COTERIE_BENCH_TOPICS chooses parts, separated by commas: sqlite, postgres, redis, kafka, memory,
rebalance. COTERIE_BENCH_PEERS=plain leaves out the frameworks, which are otherwise installed on first use.

Each candidate publishes and consumes in one process. It publishes one event per call, and waits until that
is synced to disk. Handlers do nothing, except that `effects once` increments a counter in a transaction, and
`same writes, no txn` does so without one. `_topic_peers.py` has the settings of the peers.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from tempfile import TemporaryDirectory

import msgspec
from lab import servers as lab

from .._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns, worker
from ._topic_groups import CONSUMERS, rebalances
from ._topic_peers import PEERS
from ._topic_worker import AT_LEAST_ONCE, ONCE, OURS

__all__ = ["TITLE", "run"]

TITLE = "Topics: from publish to the handler, synced, events of 100 bytes"
MANY = 512


@contextmanager
def served(engine: str) -> Iterator[str]:
    """Run an engine, and yield its URL. `NAME` in it stands for the name of a candidate."""
    if engine == "sqlite":
        with TemporaryDirectory() as folder:
            yield f"sqlite:///{folder}/NAME.db"
        return
    if engine == "kafka":
        settings = {"offsets.topic.num.partitions": "1", "group.initial.rebalance.delay.ms": "0"}
        cluster = lab.start(engine, members=3, settings=settings, timeout_s=300)
    else:
        cluster = lab.start("valkey" if engine == "redis" else engine)
    with asyncio.Runner() as runner:
        runner.run(cluster.__aenter__())
        try:
            yield cluster.url
        finally:
            runner.run(cluster.__aexit__(None, None, None))


def ask(process: subprocess.Popen[str], in_flight: int, seconds: float) -> tuple[Sample, Sample]:
    """Let a candidate run; return its rate, and its CPU time for each event."""
    assert process.stdout
    print(in_flight, seconds, file=process.stdin, flush=True)
    return msgspec.json.decode(process.stdout.readline(), type=tuple[Sample, Sample])


def speed(engine: str, *, quick: bool) -> list[Row]:
    """Measure all candidates on one engine, with one event in flight and with many."""
    plain, *frameworks = PEERS[engine]
    if os.environ.get("COTERIE_BENCH_PEERS") == "plain":
        frameworks = []
    if frameworks and not find_spec("faststream"):
        sys.stderr.write(f"NOT MEASURED: {', '.join(frameworks)}. `make bench` installs them.\n")
        frameworks = []
    with ExitStack() as stack:
        url = stack.enter_context(served(engine))
        store = stack.enter_context(served("postgres")) if engine == "kafka" else ""
        processes = {
            name: stack.enter_context(
                worker("events._topic_worker", engine, name, url.replace("NAME", name.split()[0]), store)
            )[0]
            for name in (plain, *frameworks, *OURS)
        }
        many, one = (
            take_turns(
                {name: partial(ask, process, in_flight, seconds) for name, process in processes.items()},
                rounds=1 if quick else 3,
                warm_up=warm_up,
            )
            for in_flight, seconds, warm_up in ((MANY, 1.0, 1), (1, 0.4, 0))
        )
    always = [Goal("coterie", of=plain, at_least=0.8)]
    under_load = [*always, *(Goal(ONCE, of=other, at_least=0.5) for other in ("coterie", AT_LEAST_ONCE))]
    if "FastStream" in frameworks:
        under_load.append(Goal("coterie", of="FastStream", at_least=5))
    return [
        *compare(f"{engine}: events", column(one, 0), goals=always),
        *compare(f"{engine}: events", column(many, 0), in_flight=MANY, goals=under_load),
        *compare(f"{engine}: client CPU", column(many, 1), in_flight=MANY, unit="µs"),
    ]


def column(found: dict[str, list[tuple[Sample, Sample]]], index: int) -> dict[str, list[Sample]]:
    """Return the first or the second sample of each pair."""
    return {name: [pair[index] for pair in pairs] for name, pairs in found.items()}


def memory(*, quick: bool) -> list[Row]:
    """Compare the memory of a node early in a long run with its peak afterwards."""
    events = 200_000 if quick else 5_000_000
    with worker("events._topic_groups", str(events)) as (_, told):
        early, later = ([Sample(float(each))] for each in told.split())
    # A quick run ends while the caches of SQLite are still filling.
    goals = [] if quick else [Goal("afterwards", of="first fifth", at_most=1.1)]
    samples = {"first fifth": early, "afterwards": later}
    return compare(f"sqlite: memory, {events:,} events", samples, unit="MiB", goals=goals)


def rebalance(*, quick: bool) -> list[Row]:
    """Measure how long partitions take to move, and whether the others pause meanwhile."""
    with served("sqlite") as url, asyncio.Runner(loop_factory=loop_factory) as runner:
        found = runner.run(rebalances(url, 1 if quick else 3))
    moves, pauses = column(found, 0), column(found, 1)
    del moves["no change"]
    soon = [Goal(change, at_most=2) for change in moves]
    steady = [Goal(change, of="no change", at_most=3) for change in moves]
    return [
        *compare(f"{CONSUMERS} consumers: rebalance", moves, unit="s", goals=soon),
        *compare(f"{CONSUMERS} consumers: longest gap of the rest", pauses, unit="ms", goals=steady),
    ]


def run(quick: bool = False) -> list[Row]:
    """Measure the chosen parts."""
    parts: dict[str, Callable[..., list[Row]]] = {engine: partial(speed, engine) for engine in PEERS}
    parts |= {"memory": memory, "rebalance": rebalance}
    chosen = os.environ.get("COTERIE_BENCH_TOPICS", ",".join(parts)).split(",")
    if unknown := [name for name in chosen if name not in parts]:
        raise SystemExit(f"COTERIE_BENCH_TOPICS: there is no {unknown[0]!r}; choose from {', '.join(parts)}")
    return [row for name in chosen for row in parts[name](quick=quick)]


if __name__ == "__main__":
    main(TITLE, run)
