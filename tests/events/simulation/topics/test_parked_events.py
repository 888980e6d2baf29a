"""What gives up becomes a dead letter with its journal, and continues where it was. All times are virtual."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest
from events.simulation.topics.numbers_topic import collect, declare, values
from events.unit.topics.test_moved_topics import move, node
from seeds import nightly
from virtual import Fault, FaultyCluster, entries, simulate, until, virtual

from coterie import Retry, Transaction
from coterie._core.codec import UndecodablePayload
from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.ports.context import current
from coterie._core.system import SystemClock
from coterie._ops.doctor.doctor import doctor
from coterie.actors import Actor, actor
from coterie.errors import Unavailable
from coterie.events.ops.admin import dead_letters, drop_dead_letters, replay_dead_letters, topics
from coterie.services import client, service

pytestmark = pytest.mark.ci


class Tally(FaultyCluster):
    """Its handler counts each number in a map, a service and an actor, and then fails if it is `broken`."""

    def __init__(self, *, batches: bool = False, keyed: bool = True, **options: Any) -> None:
        app, self.numbers, _ = declare(str if keyed else None, partitions=1 if keyed else 3)
        self.counts = counts = app.map("counts", int)
        self.broken = dict[int, BaseException]()
        self.finished = list[int]()
        self.letters = collect(self.numbers.dead_letters)

        @service(app)
        class Counting:
            async def count(self, key: str) -> None:
                await counts.update(key, lambda count: count + 1, default=0)

            async def look(self) -> None: ...

        @actor(app)
        class Clerk(Actor[None]):
            async def count(self, key: str) -> None:
                await counts.update(key, lambda count: count + 1, default=0)

        self.service, self.clerk = client(app, Counting), client(app, Clerk).for_key("one")
        subscribe: Any = self.numbers.subscribe_many if batches else self.numbers.subscribe
        subscribe(group="g", **{"retry": Retry(attempts=2)} | options)(self.many if batches else self.one)
        super().__init__(app)

    async def one(self, number: int) -> None:
        await self.counts.update(f"map {number}", lambda count: count + 1, default=0)
        await self.service.count(f"service {number}")
        await self.clerk.count(f"actor {number}")
        if number in self.broken:
            raise self.broken[number]
        self.finished.append(number)

    async def many(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            await self.one(number)

    async def counted(self) -> list[int]:
        return [each.value async for each in self.counts.scan()]

    async def open_letters(self) -> list[str]:
        found = await dead_letters(self.nodes[0].runtime, "numbers")
        return sorted(each.id for each in found.dead_letters)

    async def replay(self, *ids: str, **options: Any) -> int:
        replayed = await replay_dead_letters(self.nodes[0].runtime, "numbers", ids, all_=not ids, **options)
        await asyncio.sleep(5)
        return replayed

    async def journals(self) -> list[str]:
        keys = [each.key for each in await entries(self.store, self.app)]
        return [key for key in keys if "/done/" in key or "/step/" in key or "/reply/~" in key]


@pytest.mark.parametrize("kind", [{}, {"keyed": False}, {"batches": True}], ids=str)
@virtual
async def test_a_replay_repeats_no_write_after_failures_and_takeovers(kind: dict[str, Any]) -> None:
    async with Tally(**kind) as c:
        c.broken[2] = SystemExit(1)
        await c.numbers.publish_many(range(4))
        await asyncio.sleep(5)
        assert len(await c.open_letters()) == (4 if "batches" in kind else 1)
        assert "SystemExit" in c.letters[0].headers["error"]
        for _ in range(3):
            await c.replace()
            await asyncio.sleep(3)
            assert await c.replay()
        c.broken.clear()
        await c.replay()
        assert (set(c.finished), await c.counted()) == ({0, 1, 2, 3}, [1] * 12)
        assert (await c.open_letters(), await c.journals()) == ([], [])


@pytest.mark.parametrize("batches", [False, True])
@pytest.mark.parametrize("action", ["restart", "drop"])
@virtual
async def test_a_dead_letter_can_be_restarted_or_dropped(action: str, batches: bool) -> None:
    async with Tally(batches=batches) as c:
        c.broken[1] = ValueError("no")
        await c.numbers.publish_many(range(3))
        await asyncio.sleep(5)
        c.broken.clear()
        if action == "drop":
            await drop_dead_letters(c.nodes[0].runtime, "numbers", ("0:1",))
        else:
            await c.replay("0:1", restart=True)
        expected = {"restart": ([1, 2, 1], [2, 2, 1]), "drop": ([1, 1, 1], [1, 1])}[action][batches]
        assert await c.counted() == expected * 3
        assert (await c.open_letters(), await c.journals()) == ([], [])


async def batch_with_a_fault(number: int, fault: Fault) -> int:
    """A batch is given up and replayed, and one write meets `fault`. Return how many there were."""
    async with Tally(batches=True, most=2) as c:
        await asyncio.sleep(1)
        c.broken[1] = ValueError("no")
        await c.numbers.publish_many(range(3))
        c.writes.clear()
        c.fault = lambda _: fault if len(c.writes) == number else None
        await asyncio.sleep(10)
        assert await c.open_letters() in (["0:0", "0:1"], ["0:1"], ["0:1", "0:2"])
        c.broken.clear()
        async with c.caller(store=c.store) as operator:
            await replay_dead_letters(operator.runtime, "numbers", all_=True)
        await asyncio.sleep(70 if fault[0] == "killed" else 20)
        assert (set(c.finished), await c.counted()) == ({0, 1, 2}, [1] * 9)
        assert not await c.journals()
        return len(c.writes)


@pytest.mark.nightly
@pytest.mark.parametrize("fault", [("killed", 0), nightly(("lost", 0)), nightly(("late", 0.5))])
def test_a_batch_has_its_effects_once_whichever_write_meets_a_fault(fault: Fault) -> None:
    for number in range(simulate(partial(batch_with_a_fault, 0, fault))):
        simulate(partial(batch_with_a_fault, number + 1, fault))


@virtual
async def test_the_next_owner_forms_the_same_batch_although_more_events_wait() -> None:
    async with Tally(batches=True) as c:
        c.broken[1] = Unavailable("not now")
        await c.numbers.publish_many(range(2))
        await asyncio.sleep(2)
        await c.numbers.publish_many(range(2, 4))
        await until(lambda: 3 in c.finished, 2)  # Other keys do not wait.
        await c.numbers.publish(0)
        await c.replace()
        c.broken.clear()
        await asyncio.sleep(10)
        assert (await c.counted(), c.letters) == ([2, 1, 1, 1] * 3, [])


@pytest.mark.parametrize("repeatable", [False, True])
@virtual
async def test_a_batch_that_has_only_read_or_is_repeatable_loses_only_its_bad_event(repeatable: bool) -> None:
    class Checking(Tally):
        async def many(self, numbers: Sequence[int]) -> None:
            await (self.counts.put("seen", 1) if repeatable else self.service.look())
            assert 1 not in numbers
            self.finished += numbers

    async with Checking(batches=True, repeatable=repeatable) as c:
        await c.numbers.publish_many(range(3))
        await asyncio.sleep(5)
        assert (sorted(c.finished), values(c.letters), await c.journals()) == ([0, 2], [1], [])


@pytest.mark.parametrize("kind", ["plain", "transaction", "batch", "unordered"])
@virtual
async def test_an_event_that_kills_its_node_is_parked_and_its_neighbours_are_not(kind: str) -> None:
    app, numbers, _ = declare()
    counts, letters, dying = app.map("counts", int), collect(numbers.dead_letters), asyncio.Queue[str]()

    async def work(number: int) -> None:
        if number == 2:
            dying.put_nowait(current().node)
            await asyncio.Event().wait()
        await asyncio.sleep(0.3)

    async def plain(number: int) -> None:
        await work(number)
        await counts.update(str(number), lambda count: count + 1, default=0)

    async def transaction(number: int, txn: Transaction) -> None:
        await work(number)
        txn.put(counts, str(number), await txn.get(counts, str(number), 0) + 1)

    async def batch(given: Sequence[int]) -> None:
        await asyncio.gather(*map(work, given))
        for number in given:
            await plain(number)

    if kind == "batch":
        numbers.subscribe_many(group="g")(batch)
    elif kind == "unordered":
        numbers.subscribe(group="g", ordered=False, concurrency=2)(plain)
    else:
        numbers.subscribe(group="g")(plain if kind == "plain" else transaction)
    async with FaultyCluster(app) as cluster:
        await asyncio.sleep(2)
        await numbers.publish_many(range(5))
        deaths = 0
        while not letters and deaths < 10:
            await asyncio.sleep(0.1)
            if not dying.empty():
                await cluster.replace(dying.get_nowait())
                deaths += 1
        await asyncio.sleep(5)
        assert (deaths, values(letters)) == (5, [2])
        assert {each.key: each.value async for each in counts.scan()} == dict.fromkeys("0134", 1)


@virtual
async def test_a_batch_whose_journal_cannot_be_read_is_not_split(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Tally(batches=True) as c:
        c.broken[1], scan = Unavailable("not now"), c.store.scan
        await c.numbers.publish_many(range(2))
        await asyncio.sleep(2)
        c.broken.clear()

        async def unreadable(prefix: str, **options: Any) -> Any:
            if prefix.endswith(f"/{1:016}/"):
                raise UndecodablePayload("its key is missing")
            return await scan(prefix, **options)

        with monkeypatch.context() as patch:
            patch.setattr(c.store, "scan", unreadable)
            await asyncio.sleep(10)
        await until(lambda: 1 in c.finished)
        assert await c.counted() == [1] * 6


@virtual
async def test_the_doctor_reports_a_handler_that_waits_after_an_effect() -> None:
    async def checks() -> set[str]:
        return {each.check for each in (await doctor(c.nodes[0].runtime)).findings}

    async def waits() -> list[Any]:
        (topic,) = await topics(c.nodes[0].runtime, c.numbers.name)
        return [each.wait for group in topic.groups for each in group.partitions if each.wait]

    async with Tally() as c:
        c.broken[1] = Unavailable("not yet")
        await c.numbers.publish(1)
        await asyncio.sleep(10)
        assert "long_wait" not in await checks()
        await asyncio.sleep(70)
        assert "long_wait" in await checks()
        (wait,) = await waits()
        assert (wait.waits_for, wait.error) == ("the end of an outage", "not yet")
        await c.add()
        await c.stop(0)
        await asyncio.sleep(20)
        assert await waits() == [wait]
        assert "long_wait" in await checks()
        c.broken.clear()
        await asyncio.sleep(10)
        assert "long_wait" not in await checks()
        assert await waits() == []


@virtual
async def test_the_journal_of_a_dead_letter_moves_to_another_engine() -> None:
    async with Tally(batches=True) as old:
        old.broken[1] = ValueError("no")
        await old.numbers.publish_many(range(3))
        await asyncio.sleep(5)
        await old.nodes.pop().close()
        await asyncio.sleep(5)
        new = MemoryEngine(clock=SystemClock())
        await move(old.app, old, new)
    old.broken.clear()
    async with node(new, old.app) as moved:
        assert await replay_dead_letters(moved.runtime, "numbers", all_=True) == 3
        await until(lambda: 2 in old.finished)
        assert await old.counted() == [1] * 9
