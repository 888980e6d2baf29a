"""Rewinds, replays of dead letters, moves, restored backups and wrong clocks. All times are virtual."""

import asyncio
import operator
import random
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest
from events.simulation.topics.numbers_topic import DAY_S, WrongClock, by_chance, collect, declare, values
from events.unit.topics.test_moved_topics import move, node
from seeds import few_or_all
from stores import WrappedStore
from virtual import FaultyCluster, entries, simulate, until, virtual

from coterie import CoterieError, Retry, Transaction
from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.ports.store import Commit
from coterie._core.system import SystemClock
from coterie.events import Event, Topic, Tumbling, View
from coterie.events.ops.admin import dead_letters, replay_dead_letters
from coterie.events.ops.rewinding import plan_rewind, rewind

pytestmark = pytest.mark.ci

EVENTS = 30
KINDS = ("transaction", "plain", "batch")


@pytest.fixture(autouse=True)
def little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """A consumer holds six events, so a few are enough to park a key."""
    monkeypatch.setattr("coterie.events.consuming.progress.MAX_EVENTS", 6)


class Ledger:
    """A group of some `kind` that appends each number to a list, unless the number is `poisoned`."""

    def __init__(self, kind: str) -> None:
        self.app, self.numbers, self.poisoned = declare(lambda number: str(number % 3))
        self.lists = self.app.map("lists", list[int])
        subscribe: Any = self.numbers.subscribe
        if kind == "batch":
            subscribe = partial(self.numbers.subscribe_many, most=4)
        self.group = subscribe(group="audit", retry=Retry(attempts=2))(getattr(self, kind))

    async def work(self, number: int) -> None:
        await asyncio.sleep(random.choice((0,) * 12 + (0.1, 0.1, 2.1)))
        assert number not in self.poisoned

    async def transaction(self, number: int, txn: Transaction) -> None:
        await self.work(number)
        txn.put(self.lists, "all", [*await txn.get(self.lists, "all", []), number])

    async def batch(self, numbers: Sequence[int], txn: Transaction) -> None:
        for number in numbers:
            await self.transaction(number, txn)

    async def plain(self, number: int) -> None:
        await self.work(number)
        await self.lists.update("all", lambda seen: [*seen, number], default=[])
        await self.work(number)

    async def settled(self, cluster: FaultyCluster) -> list[int]:
        """End the faults, and return the list once the group has nothing left to do."""

        async def idle() -> bool:
            return not await self.group.lag()

        cluster.fault = lambda _: None
        await asyncio.sleep(12)  # For late writes, and the sweep of the outbox.
        await until(idle)
        return await self.lists.get("all", [])


async def rewind_under_faults(kind: str) -> None:
    ledger, offset, before = Ledger(kind), random.randrange(EVENTS), list[int]()

    class NotesTheList(WrappedStore):
        async def commit(self, commit: Commit) -> int:
            before[:] = await ledger.lists.get("all", [])
            return await self.inner.commit(commit)

    async with FaultyCluster(ledger.app, nodes=2) as cluster:
        await ledger.numbers.publish_many(range(EVENTS))
        async with cluster.caller(store=NotesTheList(cluster.store)) as caller:
            cluster.fault = by_chance
            await asyncio.sleep(random.uniform(0, 5))
            await rewind(caller.runtime, ledger.group, await plan_rewind(ledger.group, 0, offset))
        await asyncio.sleep(8)
        after = (await ledger.settled(cluster))[len(before) :]
    expected = [number for number in range(EVENTS) if number >= offset or number not in before]
    assert sorted(after, key=lambda each: each % 3) == sorted(expected, key=lambda each: each % 3)


async def replay_under_faults(kind: str) -> None:
    ledger = Ledger(kind)
    ledger.poisoned += range(0, EVENTS, 4)
    async with FaultyCluster(ledger.app, nodes=2) as cluster:
        await ledger.numbers.publish_many(range(EVENTS))
        await ledger.settled(cluster)
        await asyncio.sleep(1)
        ledger.poisoned.clear()

        async def replay_all() -> None:
            while found := (await dead_letters(caller.runtime, "numbers")).dead_letters:
                with suppress(CoterieError):
                    await replay_dead_letters(caller.runtime, "numbers", (random.choice(found).id,))

        async with cluster.caller(store=WrappedStore(cluster.nodes[0].runtime.ports.store)) as caller:
            cluster.fault = by_chance
            await asyncio.gather(replay_all(), replay_all(), asyncio.sleep(8))
        assert sorted(await ledger.settled(cluster)) == list(range(EVENTS))


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("scenario", [rewind_under_faults, replay_under_faults])
@few_or_all("seeds", range(1), range(1, 12))
def test_events_are_repeated_exactly_once(scenario: Any, kind: str, seeds: range) -> None:
    for seed in seeds:
        simulate(partial(scenario, kind), seed)


@virtual
async def test_a_replayed_dead_letter_has_all_headers_of_its_event() -> None:
    app, numbers, _ = declare()
    headers = {"trace": "abc", "topic": "sport", "attempts": "many", "coterie-omitted": "no", "id": "7"}
    seen: list[Event[int]] = []

    @numbers.subscribe_events(group="mail", retry=Retry(attempts=1))
    async def fail(event: Event[int]) -> None:
        seen.append(event)
        raise ValueError("no")

    async with FaultyCluster(app) as cluster:
        await numbers.publish(1, headers=headers)
        for _ in range(3):
            await asyncio.sleep(2)
            assert await replay_dead_letters(cluster.nodes[0].runtime, "numbers", all_=True) == 1
    assert [list(each.headers.items()) for each in seen[:3]] == [list(headers.items())] * 3


@virtual
async def test_no_new_event_is_taken_for_a_duplicate_when_the_store_is_older_than_the_log() -> None:
    app, numbers, _ = declare()
    events = collect(numbers)
    async with FaultyCluster(app) as cluster:
        await numbers.publish(1, id="first")
        await until(lambda: events)
        await cluster.stop(0)
        lost = tuple(each.key for each in await entries(cluster.store, app))
        await cluster.store.commit(Commit((), lost))
        await cluster.add()
        await numbers.publish(2, id="second")
        await until(lambda: 2 in values(events), 10)


class SkewedCluster(FaultyCluster):
    """The nodes have another clock than the engine."""

    async def _open_engine(self) -> None:
        await super()._open_engine()
        self._clock = self.clock = WrongClock()


@virtual
async def test_a_node_whose_clock_is_ahead_deletes_no_event_early() -> None:
    app, numbers, _ = declare(retention_s=100)
    async with SkewedCluster(app) as cluster:
        cluster.clock.ahead_s = DAY_S
        await numbers.publish(1)
        await asyncio.sleep(90)
        assert (await cluster.log.bounds("post.numbers", 0)).first == 0
        cluster.clock.ahead_s = 0
        await asyncio.sleep(90)
        assert (await cluster.log.bounds("post.numbers", 0)).first == 1


@virtual
async def test_a_clock_that_was_ahead_delays_no_later_event() -> None:
    app, numbers, _ = declare(lambda _: "all")
    events = collect(numbers)
    async with SkewedCluster(app) as cluster:
        cluster.clock.ahead_s = DAY_S
        await numbers.publish(0, id="early")
        await until(lambda: events)
        cluster.clock.ahead_s = 0
        await asyncio.gather(*(numbers.publish(number, after_s=1) for number in range(1, 9)))
        await until(lambda: values(events) == list(range(9)), 10)


@virtual
async def test_parked_keys_and_open_windows_survive_a_move_to_another_engine() -> None:
    app, numbers, seen = declare(lambda number: str(number % 3))
    sums, closed, stuck = app.map("sums", int), Topic(app, "closed", int, partitions=1), {1}
    View(
        app,
        numbers,
        into=sums,
        fold=operator.add,
        initial=0,
        key=lambda _: "all",
        window=Tumbling(60),
        at=lambda _: datetime(2000, 1, 1, tzinfo=UTC),
        then=lambda txn, _, total: txn.add(closed.event(total)),
    )
    results = collect(closed)

    @numbers.subscribe(group="audit", dead_letter=False)
    async def audit(number: int) -> None:
        assert number not in stuck
        seen.append(number)

    async with FaultyCluster(app) as old:
        await numbers.publish(EVENTS, after_s=20)
        for number in range(EVENTS):
            await numbers.publish(number, id=str(number))
        await asyncio.sleep(5)
        assert await audit.lag() == EVENTS // 3
        await old.nodes.pop().close()
        await asyncio.sleep(5)
        stuck.clear()
        new = MemoryEngine(clock=SystemClock())
        await move(app, old, new)
    async with node(new, app):
        await until(lambda: results)
    assert values(results) == [sum(range(EVENTS + 1))]
    assert sorted(seen, key=lambda each: each % 3) == sorted(range(EVENTS + 1), key=lambda each: each % 3)
