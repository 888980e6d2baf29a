"""What it costs to consume an external Kafka topic, next to FastStream and a plain confluent-kafka loop.

    python -m benchmarks.events.kafka [--quick] [--json]

CPU time is that of the consumer, Kafka and PostgreSQL after a warm-up, without the producer's process. The
candidates share the servers, so only one is alive at a time. Each turn has new topics and a new database.

Coterie is one node on PostgreSQL, with the default settings. FastStream uses confluent-kafka and
`AckPolicy.NACK_ON_ERROR`, which is at least once and commits each event's offset. `auto` is its
default, `ACK_FIRST`, which can lose events. All insert through the same synchronous SQLAlchemy sessions, with
a commit for each event, except that `batches` uses `subscribe_many`.
"""

import asyncio
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from urllib.parse import urlsplit
from uuid import uuid4

import msgspec
import psutil  # type: ignore[import-untyped]
import psycopg
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from lab import servers as lab

from .._harness import Goal, Row, Sample, compare, figure, main, take_turns, worker
from ..work.tasks import cpu_time_s, start_server
from ._kafka_consumers import AUTO_COMMIT, BATCHES, PLAIN, Order

TITLE = "Consuming from Kafka: CPU time, including the servers"
PARTITIONS = 6
KEYS = 1000
IDLE_TOPICS = 20
INTERVAL_S = 0.2
PATIENCE_S = 120
QUIET_CORES = 0.2
"""Below this load, the commits that follow the last handler are taken to be done."""

BURST = "an event in a burst"
STEADY = "an event, at 5 a second"
INSERT = "an event inserted as a row"
OPENED = "new connections to PostgreSQL"
IDLE = f"{IDLE_TOPICS} idle topics: CPU time"
THREADS = f"{IDLE_TOPICS} idle topics: threads"
CONNECTIONS = f"{IDLE_TOPICS} idle topics: connections"
UNITS = {
    BURST: "µs",
    STEADY: "ms",
    INSERT: "µs",
    OPENED: "per 100 events",
    IDLE: "ms per s",
    THREADS: "threads",
    CONNECTIONS: "open",
}
GOALS = {
    BURST: [Goal("coterie", of="FastStream", at_most=1.2)],
    INSERT: [Goal("coterie", of="FastStream", at_most=2), Goal(BATCHES, of="FastStream", at_most=1)],
    THREADS: [Goal("coterie", at_most=60)],
    CONNECTIONS: [Goal("coterie", at_most=40)],
}


class Servers:
    """One Kafka broker and PostgreSQL, which run until `stack` is closed."""

    def __init__(self, runner: asyncio.Runner, stack: ExitStack) -> None:
        kafka = start_server(lab.start("kafka", members=1), runner, stack)
        self._postgres = start_server(lab.start("postgres"), runner, stack)
        self.broker = str(kafka.addresses[0])
        self.pids = [kafka.keeper_pid, self._postgres.keeper_pid]

    def create_topics(self, names: Sequence[str]) -> None:
        """Create topics, and wait until they exist."""
        admin = AdminClient({"bootstrap.servers": self.broker})
        for created in admin.create_topics([NewTopic(name, PARTITIONS) for name in names]).values():
            created.result()

    def create_database(self, name: str) -> str:
        """Create a database, and return its URL."""
        with psycopg.connect(self._postgres.url, autocommit=True) as sql:
            sql.execute(f"CREATE DATABASE {name}")
        return urlsplit(self._postgres.url)._replace(path=name).geturl()


class Turn:
    """A candidate's process and a producer for its topics, which run until `stack` is closed."""

    def __init__(self, servers: Servers, stack: ExitStack, name: str, work: str, topics: int) -> None:
        group = f"bench{uuid4().hex[:8]}"
        self._topics = [f"{group}-{number}" for number in range(topics)]
        servers.create_topics(self._topics)
        database = servers.create_database(group)
        arguments = (name, work, servers.broker, database, group, *self._topics)
        self.process, _ = stack.enter_context(worker("events._kafka_consumers", *arguments))
        self.broker = servers.broker
        self._name = name
        self._work = work
        self._pids = [self.process.pid, *servers.pids]
        self._sql = stack.enter_context(psycopg.connect(database, autocommit=True))
        settings = {"bootstrap.servers": servers.broker, "enable.idempotence": True, "log_level": 3}
        self._producer = Producer(settings)
        self._sent = 0

    def cpu_s(self, action: Callable[[], None]) -> float:
        """Return the CPU time that the candidate and the servers use during `action`."""
        before_s = cpu_time_s(self._pids)
        action()
        return cpu_time_s(self._pids) - before_s

    def load(self, seconds: float) -> float:
        """Wait, and return how many cores were busy meanwhile."""
        return self.cpu_s(partial(time.sleep, seconds)) / seconds

    def send(self, events: int) -> None:
        """Send events to the topics in turn."""
        for number in range(self._sent, self._sent + events):
            event = Order(number, f"key-{number % KEYS}", "x" * 64)
            topic = self._topics[number % len(self._topics)]
            self._producer.produce(topic, msgspec.json.encode(event), event.key)
        self._producer.flush(PATIENCE_S)
        self._sent += events

    def wait_for_handlers(self) -> None:
        """Wait until all events are handled."""
        deadline = time.monotonic() + PATIENCE_S
        while self._handled() < self._sent:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self._name} handled only {self._handled()} of {self._sent} events")
            time.sleep(INTERVAL_S)

    def _handled(self) -> int:
        if self._work == "insert":
            [(rows,)] = self._sql.execute("SELECT count(*) FROM orders")
            return int(rows)
        assert self.process.stdout
        print(file=self.process.stdin, flush=True)
        return int(self.process.stdout.readline())

    def burst(self, events: int) -> None:
        """Send events at once, and wait for their handlers and for the commits that follow."""
        self.send(events)
        self.wait_for_handlers()
        deadline = time.monotonic() + PATIENCE_S
        while self.load(INTERVAL_S) > QUIET_CORES:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self._name} was still busy {PATIENCE_S} s after its last event")

    def trickle(self, events: int) -> None:
        """Send five events a second, and wait for their handlers."""
        for _ in range(events):
            next_at = time.monotonic() + INTERVAL_S
            self.send(1)
            time.sleep(max(0, next_at - time.monotonic()))
        self.wait_for_handlers()

    def sessions(self) -> int:
        """Return how many connections were ever opened to the database."""
        [(count,)] = self._sql.execute(
            "SELECT sessions FROM pg_stat_database WHERE datname = current_database()"
        )
        return int(count)

    def audit(self) -> None:
        """Raise unless each event has exactly one row."""
        [(rows, distinct)] = self._sql.execute("SELECT count(*), count(DISTINCT number) FROM orders")
        if not rows == distinct == self._sent:
            raise RuntimeError(f"{self._name} made {rows} rows, {distinct} distinct, of {self._sent} events")


def counting(turn: Turn, quick: bool) -> dict[str, float]:
    """Measure a handler that only counts."""
    many = 2000 if quick else 10_000
    few = 5 if quick else 15
    turn.burst(1000)
    burst_s = turn.cpu_s(partial(turn.burst, many))
    steady_s = turn.cpu_s(partial(turn.trickle, few))
    return {BURST: burst_s / many * 1e6, STEADY: steady_s / few * 1000}


def inserting(turn: Turn, quick: bool) -> dict[str, float]:
    """Measure a handler that inserts rows."""
    events = 600 if quick else 1500
    turn.burst(200)
    before = turn.sessions()
    used_s = turn.cpu_s(partial(turn.burst, events))
    turn.audit()
    return {INSERT: used_s / events * 1e6, OPENED: 100 * (turn.sessions() - before) / events}


def idling(turn: Turn, quick: bool) -> dict[str, float]:
    """Measure a consumer after it has handled one event of each topic."""
    turn.send(IDLE_TOPICS)
    turn.wait_for_handlers()
    time.sleep(3)  # Until the offsets are committed.
    cores = turn.load(2 if quick else 10)
    process = psutil.Process(turn.process.pid)
    peers = [f"{each.raddr.ip}:{each.raddr.port}" for each in process.net_connections() if each.raddr]
    return {IDLE: cores * 1000, THREADS: process.num_threads(), CONNECTIONS: peers.count(turn.broker)}


def by_turns(
    servers: Servers, measure: Callable[[Turn, bool], dict[str, float]], names: Sequence[str], *, quick: bool
) -> list[Row]:
    """Measure each candidate once in each round, and compare them with the first."""
    work = "insert" if measure is inserting else "count"
    topics = IDLE_TOPICS if measure is idling else 1
    rounds = 1 if quick or measure is idling else 3

    def sample(name: str) -> dict[str, float]:
        with ExitStack() as stack:
            return measure(Turn(servers, stack, name, work, topics), quick)

    found = take_turns({name: partial(sample, name) for name in names}, rounds=rounds, warm_up=0)
    rows = []
    for part in found["coterie"][0]:
        if part == OPENED:  # The others open none, so there is no ratio.
            rows.append(figure(part, UNITS[part], [turn[part] for turn in found["coterie"]], at_most=2))
            continue
        samples = {name: [Sample(turn[part]) for turn in found[name]] for name in names}
        rows += compare(part, samples, unit=UNITS[part], goals=GOALS.get(part, ()))
    return rows


def run(quick: bool = False) -> list[Row]:
    """Measure all parts."""
    if not find_spec("faststream"):
        sys.stderr.write("NOT MEASURED: kafka, which needs FastStream. `make bench` installs it.\n")
        return []
    with asyncio.Runner() as runner, ExitStack() as stack:
        servers = Servers(runner, stack)
        return [
            *by_turns(servers, counting, ("FastStream", AUTO_COMMIT, "coterie", PLAIN), quick=quick),
            *by_turns(servers, inserting, ("FastStream", "coterie", BATCHES, PLAIN), quick=quick),
            *by_turns(servers, idling, ("FastStream", "coterie", PLAIN), quick=quick),
        ]


if __name__ == "__main__":
    main(TITLE, run)
