"""Effects happen once and in order, whichever write goes wrong."""

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest
from events.simulation.topics.numbers_topic import by_chance
from msgspec import msgpack
from safeguards import fails_without
from seeds import few_or_all, nightly
from virtual import (
    Fault,
    FaultyCluster,
    simulate,
    until,
)

from coterie import App, Retry, Transaction
from coterie._core.effects import supervisor
from coterie._core.ports.log import Record
from coterie.events import Topic

pytestmark = pytest.mark.nightly

KINDS = ("transaction", "blind", "plain", "batch", "plain batch", "unordered")
POISON = 4
KEYS = 3


@pytest.fixture(autouse=True)
def little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """A consumer holds six events, so a few are enough to park a key."""
    monkeypatch.setattr("coterie.events.consuming.progress.MAX_EVENTS", 6)


@pytest.fixture(autouse=True)
def no_blame_for_deaths(monkeypatch: pytest.MonkeyPatch) -> None:
    """A storm may kill five nodes in a row during one event, which would then be parked as their cause."""
    monkeypatch.setattr(supervisor, "_MAX_DEATHS", 1000)


class Pipeline:
    """A handler of some `kind` publishes each number again, and a second group writes down what it gets."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.counts = kind not in {"blind", "unordered"}
        self.app = app = App("post")
        self.total, self.lists = app.map("total", int), app.map("lists", list[int])
        self.first = Topic(app, "first", int, key=lambda number: str(number % KEYS), partitions=1)
        self.second = Topic(app, "second", int, key=lambda number: str(number % KEYS), partitions=1)
        options: Any = {"group": "forward", "retry": Retry(attempts=8, base_s=0.1, longest_s=0.5)}
        if kind.endswith("batch"):
            self.first.subscribe_many(most=4, **options)(self.batch if kind == "batch" else self.plain_batch)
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
        txn.add(self.second.event(number))
        await self.work(fails=number == POISON)

    async def batch(self, numbers: Sequence[int], txn: Transaction) -> None:
        for number in numbers:
            await self.transaction(number, txn)

    async def plain(self, number: int) -> None:
        await self.work(fails=number == POISON)
        await self.total.update("all", lambda total: total + 1, default=0)
        await self.second.publish(number)
        await self.work(fails=False)

    async def plain_batch(self, numbers: Sequence[int]) -> None:
        await self.work(fails=POISON in numbers)
        for number in numbers:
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
            records = [Record(msgpack.encode(each), str(each % KEYS)) for each in range(first, first + 12)]
            await type(cluster.log).append(cluster.log, "post.first", 0, records)  # Without a fault.
            await asyncio.sleep(2)
        await asyncio.sleep(4)
        cluster.fault, writes = lambda _: None, len(cluster.writes)
        await asyncio.gather(*cluster.tasks)
        await pipeline.judge(events)
        return writes


def storm(kind: str, seed: int) -> None:
    simulate(partial(play, kind, 48, by_chance), seed)


@pytest.mark.parametrize("kind", KINDS)
@few_or_all("seeds", range(2), range(2, 15))
def test_effects_happen_once_under_lost_responses_late_writes_pauses_and_kills(
    kind: str, seeds: range
) -> None:
    for seed in seeds:
        storm(kind, seed)


@pytest.mark.parametrize("kind", ["transaction", nightly("plain")])
def test_effects_happen_once_with_a_kill_after_each_write(kind: str) -> None:
    writes = simulate(partial(play, kind, 12, {}.get))
    assert writes > 20
    for number in range(1, writes + 1):
        simulate(partial(play, kind, 12, {number: ("killed", 0)}.get))


SHOWN_BY = {
    "events: reading what the last owner has done": "blind",
    "events: publishing is a step": "plain",
}
"""The kind of handler that needs each safeguard."""


@pytest.mark.parametrize("safeguard", SHOWN_BY)
def test_a_missing_safeguard_is_caught(safeguard: str) -> None:
    with fails_without(safeguard):
        for seed in range(60):
            storm(SHOWN_BY[safeguard], seed)
