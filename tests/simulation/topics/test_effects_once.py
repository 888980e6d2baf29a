"""Effects happen once and in order, whichever write goes wrong; and each safeguard is needed for that."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest
from mutation import mutate
from simulation.topics.virtual import Fault, FaultyCluster, simulate, until

from coterie import App, Retry, Transaction
from coterie.events import checkpoints, delegation, progress
from coterie.events.checkpoints import Checkpoint
from coterie.events.consumer import _Dispatcher
from coterie.events.progress import Progress
from coterie.events.publishing import Publisher
from coterie.events.relay import Relay
from coterie.events.sharing import SharedCommits
from coterie.kernel.partitions.groups import Groups, Ownership
from coterie.ports.log import Record
from coterie.state.strong import TransactionGroup

slow = pytest.mark.slow("src/coterie/topics", "src/coterie/sharding", "src/coterie/state")
KINDS = ("transaction", "blind", "plain", "batch", "unordered")
POISON = 4
KEYS = 3


@pytest.fixture(autouse=True)
def little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that a few events are enough to park a key."""
    monkeypatch.setattr(progress, "MAX_EVENTS", 6)


class Pipeline:
    """A handler of some `kind` publishes each number again, and a second group writes down what it gets."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.counts = kind not in {"blind", "unordered"}
        self.app = app = App("post")
        self.total, self.lists = app.map("total", int), app.map("lists", list[int])
        self.first = app.topic("first", int, key=lambda number: str(number % KEYS), partitions=1)
        self.second = app.topic("second", int, key=lambda number: str(number % KEYS), partitions=1)
        options: Any = {"group": "forward", "retry": Retry(attempts=8, base_s=0.1, longest_s=0.5)}
        if kind == "batch":
            self.first.subscribe_many(most=4, **options)(self.batch)
        else:
            handler = self.plain if kind == "plain" else self.transaction
            self.first.subscribe(
                ordered=kind != "unordered", concurrency=1 if kind == "unordered" else 3, **options
            )(handler)

        @self.second.subscribe(group="note")
        async def note(number: int, txn: Transaction) -> None:
            txn.put(self.lists, "seen", [*await txn.get(self.lists, "seen", []), number])

        @self.first.dead_letters.subscribe(group="mourn")
        async def mourn(number: int, txn: Transaction) -> None:
            txn.put(self.lists, "dead", [*await txn.get(self.lists, "dead", []), number])

    async def transaction(self, number: int, txn: Transaction) -> None:
        if self.counts:  # Without a read, no conflict hides a missing safeguard.
            txn.put(self.total, "all", await txn.get(self.total, "all", 0) + 1)
        txn.publish(self.second, number)
        await self.work(fails=number == POISON)

    async def batch(self, numbers: Sequence[int], txn: Transaction) -> None:
        for number in numbers:
            await self.transaction(number, txn)

    async def plain(self, number: int) -> None:
        await self.work(fails=number == POISON)
        await self.total.update("all", lambda total: total + 1, default=0)
        await self.second.publish(number)
        await self.work(fails=False)

    async def work(self, *, fails: bool) -> None:
        if pause_s := random.choice((0, 0, 0, 0.001, 0.3)):
            await asyncio.sleep(pause_s)
        if fails or random.random() < 0.05:
            raise ValueError("it has failed")

    async def judge(self, events: int) -> None:
        expected = [number for number in range(events) if number != POISON]

        async def complete() -> bool:
            return len(await self.lists.get("seen", []) + await self.lists.get("dead", [])) >= events

        await until(complete, 60)
        await asyncio.sleep(6)
        seen = await self.lists.get("seen", [])
        assert sorted(seen) == expected
        assert await self.lists.get("dead") == [POISON]
        if self.counts:
            assert await self.total.get("all") == len(expected)
        if self.kind != "unordered":
            assert sorted(seen, key=lambda each: each % KEYS) == sorted(
                expected, key=lambda each: each % KEYS
            )


async def play(kind: str, events: int, fault: Callable[[int], Fault | None]) -> int:
    """Run the pipeline, ask `fault` about each write by its number, and return how many there were."""
    pipeline = Pipeline(kind)
    async with FaultyCluster(pipeline.app, nodes=2) as cluster:
        cluster.fault = lambda _: fault(len(cluster.writes))
        for first in range(0, events, 12):
            records: list[Record] = [pipeline.first.outgoing(each) for each in range(first, first + 12)]
            await type(cluster.log).append(cluster.log, "post.first", 0, records)
            await asyncio.sleep(2)
        await asyncio.sleep(4)
        cluster.fault, writes = lambda _: None, len(cluster.writes)
        await asyncio.gather(*cluster.tasks)
        await pipeline.judge(events)
        return writes


def by_chance(_write: int) -> Fault | None:
    late = [("late", seconds) for seconds in (0.005, 0.05, 1.5, 3)]
    faults = [("lost", 0), ("lost", 0), ("killed", 0), ("frozen", 3), *late]
    return random.choice(faults) if random.random() < 0.12 else None


def storm(kind: str, seed: int) -> None:
    simulate(partial(play, kind, 48, by_chance), seed)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 15), marks=slow)], ids=["few", "more"])
def test_under_lost_answers_late_writes_pauses_and_kills(kind: str, seeds: range) -> None:
    for seed in seeds:
        storm(kind, seed)


@slow
@pytest.mark.parametrize("kind", ["transaction", "plain"])
def test_with_a_kill_after_each_write(kind: str) -> None:
    writes = simulate(partial(play, kind, 12, {}.get))
    assert writes > 20
    for number in range(1, writes + 1):
        simulate(partial(play, kind, 12, {number: ("killed", 0)}.get))


MUTANTS: dict[str, tuple[str, Any, str, str]] = {
    "a zombie commits": (
        "blind",
        checkpoints.open_journal,
        "owner=owner",
        "owner=type('', (), {'checks': (), 'fences': ()})",
    ),
    "a zombie writes its cursor or plan": ("blind", Ownership.commit, " + self.checks", ""),
    "a late commit of a handler counts": ("blind", Checkpoint.resolve, "await self._owner.renew()", "pass"),
    "a late cursor or plan counts": ("blind", Ownership.settle, "await self.renew()", "pass"),
    "a lost answer is taken for a failure": (
        "blind",
        Checkpoint.resolve,
        "return key in found",
        "return False",
    ),
    "a lost answer is taken for a success": (
        "blind",
        Checkpoint.resolve,
        "return key in found",
        "return True",
    ),
    "a partition whose taking got no answer stays idle": (
        "blind",
        Groups._take,
        "(member if free else holder) == me",
        "not holder and member == me",
    ),
    "a new owner ignores the journal": (
        "blind",
        Checkpoint._handled,
        'if "/" not in key[start:]',
        "if False",
    ),
    "records of open events are deleted": ("plain", Checkpoint._covered, "set(cursor.open)", "()"),
    "the cursor passes open events": ("blind", Progress.cursor, "tuple(offsets)", "()"),
    "the cursor passes parked events": ("blind", Progress.cursor, "dict(self.parked)", "{}"),
    "new events overtake parked ones": ("blind", Progress.advance, "if parked and", "if False and"),
    "events of a key run at the same time": ("blind", Progress.add, "self._by_key and", "False and"),
    "an event commits without the one before": (
        "blind",
        SharedCommits._stage,
        "lane.events[lane.staged] is not event",
        "False",
    ),
    "a stale read joins a shared commit": (
        "transaction",
        TransactionGroup.add,
        "is not seen and",
        "is not seen and False and",
    ),
    "a failed commit stays in the cache": ("transaction", TransactionGroup.commit, "entries.clear()", "pass"),
    "an event that was relayed twice is handled twice": (
        "blind",
        Progress._screen,
        "0 < number <= last",
        "False",
    ),
    "a new relay skips the last plan": ("blind", Relay._run, "if each is not None", "if False"),
    "a handler publishes outside its execution": (
        "plain",
        Publisher.publish,
        " or call.execution is not None",
        "",
    ),
    "an assistant commits under no generation": ("unordered", delegation.delegate, "owner.checks", "()"),
    "a failed batch is given up as one": ("batch", _Dispatcher._recover, "len(events) > 1", "False"),
}


@slow
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_consumer_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kind, function, old, new = MUTANTS[name]
    monkeypatch.setattr(function, "__code__", function.__code__)
    mutate(function, old, new)
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(60):
            storm(kind, seed)
