"""Every block works on an engine whose commits take only 48 keys. All times are virtual."""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Iterator

import pytest
from msgspec.structs import replace
from unit.topics.test_moved_topics import node
from virtual import FaultyCluster, entries, until, virtual

from coterie import Actor, App, idempotent, step
from coterie.engines.memory import store as memory
from coterie.engines.memory.engine import MemoryEngine
from coterie.errors import TooLarge
from coterie.node import NodeConfig
from coterie.node.data import EngineData, import_data
from coterie.ports.system import SystemClock
from coterie.state.coordination.inspection import force_release
from coterie.work.workflows.history import fork
from coterie.work.workflows.runs import Runs
from simulation.topics.numbers_topic import collect, values

MANY = 130
NUMBERS = list(range(MANY))


@pytest.fixture(autouse=True)
def small_commits(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Lower the limit. Nothing may fail in the background because of it, not even once."""
    monkeypatch.setattr(memory, "STORE", replace(memory.STORE, max_commit_keys=48))
    yield
    assert [
        each.getMessage() for each in caplog.get_records("call") if "the limit is" in each.getMessage()
    ] == []


@virtual
async def test_events_views_and_a_move_to_another_engine() -> None:
    app = App("small")
    numbers, sums = app.topic("numbers", int, key=str, partitions=1), app.map("sums", int)
    app.view(numbers, into=sums, fold=operator.add, initial=0)
    events = collect(numbers)

    @app.service
    class Desk:
        @idempotent
        async def announce(self) -> None:
            await numbers.publish_many(NUMBERS)

    async with FaultyCluster(app) as old:
        await app.client(Desk).announce()
        await asyncio.gather(*(numbers.publish(number, after_s=5) for number in NUMBERS))
        await until(lambda: len(events) == 2 * MANY, 30)
        await asyncio.sleep(10)
        await old.stop(0)
        await asyncio.sleep(5)
        new = MemoryEngine(clock=SystemClock())
        config = NodeConfig()
        await import_data(
            EngineData("small", config, old.store, old.log), EngineData("small", config, new.store, new.log)
        )
    assert sorted(values(events)) == sorted(NUMBERS * 2)
    async with node(new, app):
        assert {item.key: item.value async for item in sums.scan()} == {str(n): 2 * n for n in NUMBERS}


@virtual
async def test_counters_indexes_and_expiry() -> None:
    app = App("small")
    visits, seats = app.counter("visits"), app.map("seats", list[int])
    taken = seats.multi_index("taken", lambda each: each, unique=True)
    async with FaultyCluster(app) as cluster:
        await asyncio.gather(*(visits.add("home") for _ in NUMBERS))
        assert await visits.get("home") == MANY
        await asyncio.gather(*(visits.add("home") for _ in range(25)))
        await visits.delete("home")
        assert await visits.get("home") == 0
        await seats.put_many({str(number): [number] for number in NUMBERS}, ttl_s=20, atomic=False)
        for count in range(5, 50, 5):
            await seats.put("row", list(range(MANY, MANY + count)))
        await seats.delete("row")
        assert [item.key async for item in taken.find(7)] == ["7"]
        await asyncio.sleep(30)
        assert not [each for each in await entries(cluster.store, app) if "/map/seats/" in each.key]


@virtual
async def test_long_calls_ticks_and_workflows() -> None:
    app = App("small")
    marks, queue = app.map("marks", int), app.queue("all")

    async def mark() -> int:
        for number in NUMBERS:
            await marks.put("last", number)
        return MANY

    @app.service
    class Desk:
        @idempotent
        async def work(self) -> int:
            return await mark()

    async def one() -> int:
        return 1

    async def last() -> int:
        return 0

    @app.workflow
    async def count(steps: int) -> int:
        return sum([await step(one) for _ in range(steps)]) + await step(last)

    job = app.every(10)(mark)
    async with FaultyCluster(app) as cluster:
        assert await app.client(Desk).work() == MANY
        assert await (await count.start(MANY, id="long")).result() == MANY
        await fork(cluster.nodes[0].runtime.bindings[Runs], "count/long", "last", "again")
        assert await (await count.start(MANY, id="again")).result() == MANY
        runs = await asyncio.gather(*(count.start(1, queue=queue, after_s=1) for _ in range(30)))
        assert [await run.result() for run in runs] == [1] * 30
        await asyncio.sleep(20)
        assert (await job.history())[0].status == "done"


@virtual
async def test_locks_barriers_and_actors() -> None:
    app = App("small")
    places = app.semaphore("places", 60)

    @app.actor
    class Tally(Actor[int]):
        async def add(self) -> int:
            self.state += 1
            return self.state

    async with FaultyCluster(app) as cluster:
        assert max(await asyncio.gather(*(app.client(Tally).for_key("a").add() for _ in range(60)))) == 60
        leases = [await asyncio.create_task(places.acquire()) for _ in range(60)]
        await asyncio.sleep(5)
        assert not any(lease.lost for lease in leases)
        await force_release(cluster.store, "small", "semaphore", "places")
        await until(lambda: all(lease.lost for lease in leases), 10)
        assert set(await asyncio.gather(*(app.barrier("few", 23).wait() for _ in range(23)))) == {1}
        with pytest.raises(TooLarge, match="room for 23 parties"):
            await app.barrier("many", 24).wait()
