"""Every block works on an engine whose commits take only 48 keys. All times are virtual."""

from __future__ import annotations

import asyncio
import operator
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from safeguards.wrapping import await_nothing
from unit.topics.test_moved_topics import node
from virtual import FaultyCluster, deploy, entries, until, virtual

from coterie import Actor, App, EncryptionKeys, idempotent, step
from coterie.engines.memory import store as memory
from coterie.engines.memory.engine import MemoryEngine
from coterie.errors import TooLarge
from coterie.gateway.admin.indexes import drop_index, indexes
from coterie.kernel.settings.config import MIN_AUDIT_S
from coterie.node import NodeConfig, opening
from coterie.node.data import EngineData, export_data, import_data
from coterie.node.data_file import DataFile
from coterie.ports.log import Record
from coterie.ports.queue import Message
from coterie.ports.system import SystemClock
from coterie.security.audit import AuditLog
from coterie.security.rekey import rekey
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
async def test_index_records_leave_with_their_entries() -> None:
    app = App("small")
    seats = app.map("seats", list[int])
    declared = seats.multi_index("taken", lambda each: each, unique=True), seats.multi_index("all", list)
    async with FaultyCluster(app) as cluster:
        for index in declared:
            await index.wait_ready()
        for start, key in enumerate(("deleted", "overwritten", "expired")):
            for count in range(5, 65, 5):
                await seats.put(key, list(range(100 * start, 100 * start + count)), ttl_s=20)
        await seats.delete("deleted")
        await seats.put("overwritten", [159])
        await asyncio.sleep(30)
        left = [each.key.split("/") for each in await entries(cluster.store, app) if "/derived/" in each.key]
        assert Counter(each[4] for each in left) == {"terms": 2, "unique": 1}
        assert [item.key async for item in declared[0].find(159)] == ["overwritten"]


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


@virtual
async def test_messages_of_a_queue_that_come_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    class Broker:
        check = send = acknowledge = pause = release = close = staticmethod(await_nothing)

        async def receive(self, prefetch: int) -> list[Message]:
            await until(lambda: waiting, 900)
            return [waiting.pop() for _ in waiting[:prefetch]]

    waiting = [Message(Record(b"%d" % number), str(number)) for number in NUMBERS * 2]
    monkeypatch.setattr(opening, "open_topics", lambda *_, **__: {"jobs": Broker()})
    app, handled = App("small"), list[int]()

    @app.topic("jobs", int, at="amqp://broker.invalid/jobs").subscribe(group="all", concurrency=100)
    async def handle(number: int) -> None:
        handled.append(number)

    async with FaultyCluster(app):
        await until(lambda: not waiting)
        await asyncio.sleep(5)
    assert sorted(handled) == NUMBERS


@virtual
async def test_trimming_the_audit_log() -> None:
    async with FaultyCluster(App("small")) as cluster:
        log = AuditLog(cluster.nodes[0].runtime)
        for _ in NUMBERS:
            await log.write([replace(log.event("ada", "put", "seats"), time=1.0)])
        await log.trim(MIN_AUDIT_S)
        assert len([link async for link in log.newest_first()]) < 5
        await log.verify()


def seats_app(*keys: str, indexed: bool = True) -> tuple[App, Any, Any]:
    app = App("small")
    seats = app.map("seats", list[int], encrypt=EncryptionKeys(*(key * 32 for key in keys)))
    return app, seats, indexed and seats.multi_index("taken", lambda each: each, unique=True)


@virtual
async def test_a_backfill_a_new_key_and_dropping_an_index() -> None:
    app, seats, _ = seats_app("o", indexed=False)
    async with FaultyCluster(app) as cluster:
        await seats.put_many({str(n): [n, -n - 1] for n in NUMBERS}, atomic=False)
        app, seats, taken = seats_app("n", "o")
        await deploy(cluster, app)
        await taken.wait_ready()
        found = await rekey(cluster.nodes[0].runtime)
        assert [(each.state, each.values) for each in found] == [("rewritten", MANY)]
        assert [item.key async for item in taken.find(-8)] == ["7"]

        app, seats, _ = seats_app("n", indexed=False)
        await deploy(cluster, app)
        await drop_index(cluster.nodes[0].runtime, taken.path, only_unique=True)
        await seats.put_many({f"late {n}": [MANY + n] for n in NUMBERS}, ttl_s=60, atomic=False)
        await asyncio.gather(*(seats.put(f"later {n}", [2 * MANY + n], ttl_s=60) for n in NUMBERS))
        app, seats, taken = seats_app("n")
        await deploy(cluster, app)
        assert [item.key async for item in taken.find(MANY + 7)] == ["late 7"]

        app, seats, _ = seats_app("n", indexed=False)
        await deploy(cluster, app)
        await asyncio.sleep(320)  # A node looks for entries that expire every five minutes.
        [obsolete] = await indexes(cluster.nodes[0].runtime)
        await drop_index(cluster.nodes[0].runtime, f"seats/{obsolete.id}")
        areas = Counter(each.key.split("/")[1] for each in await entries(cluster.store, app))
        assert (areas["map"], areas["derived"]) == (MANY, 0)


@virtual
async def test_restoring_a_file_over_other_data(tmp_path: Path) -> None:
    app, engines = App("small"), [MemoryEngine(clock=SystemClock()) for _ in range(2)]
    marks = app.map("marks", int)
    for number, engine in enumerate(engines):
        async with node(engine, app):
            await marks.put_many({f"{number} {n}": n for n in NUMBERS}, ttl_s=600, atomic=False)
    saved, target = (EngineData("small", NodeConfig(), each.store, each.log) for each in engines)
    await export_data(saved, tmp_path / "backup")
    await import_data(DataFile(tmp_path / "backup", "small"), target, replace=True)
    async with node(engines[1], app):
        assert {item.key async for item in marks.scan()} == {f"0 {n}" for n in NUMBERS}
