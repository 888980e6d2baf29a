"""Every block works on a small Store, such as Consul. All times are virtual.

Its commits take 48 keys and 380 KB, its values have up to 256 KiB, and its watches may yield only snapshots.
"""

import asyncio
import operator
import random
from collections.abc import Iterator, Sequence

import pytest
from events.simulation.topics.numbers_topic import collect, values
from events.unit.topics.test_moved_topics import move, node
from lab.verify.target import Target
from msgspec.structs import replace
from payload_codecs import Encrypting
from safeguards.wrapping import await_nothing
from virtual import FaultyCluster, deploy, entries, until, virtual

from coterie import App, Retry, step
from coterie._core.engines.memory import store as memory
from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.locks.inspection import force_release
from coterie._core.ports.log import Record
from coterie._core.ports.store import ChangeBatch, Commit, Put, StoreGuarantees, validate_commit
from coterie._core.system import SystemClock
from coterie.actors import Actor, actor
from coterie.engines.api.queue import QueueMessage
from coterie.errors import Overloaded, TooLarge
from coterie.events import Join, Sliding, Topic, View
from coterie.replicated import EventualMap, Register
from coterie.services import client, idempotent, service

pytestmark = pytest.mark.ci

MANY = 130
NUMBERS = list(range(MANY))


class Snapshots(MemoryWatch):
    """Reads everything after a change, and takes a while to deliver it."""

    _read: ChangeBatch | None = None

    def offer(self, batch: ChangeBatch) -> None:
        self._needs_snapshot = True
        self.wake()

    async def __anext__(self) -> ChangeBatch:
        self._read = self._read or await super().__anext__()
        await asyncio.sleep(0.02)
        batch, self._read = self._read, None
        return batch


def validate_small_commit(commit: Commit, guarantees: StoreGuarantees) -> None:
    validate_commit(commit, guarantees)
    if (size := sum(len(put.value) for put in commit.puts)) > 380_000:
        raise TooLarge(f"a commit has {size} bytes; the limit is 380,000")


@pytest.fixture(autouse=True, params=[MemoryWatch, Snapshots], ids=["changes", "snapshots"])
def small_commits(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[None]:
    """Lower the limits. Nothing may fail in the background because of them, not even once."""
    monkeypatch.setattr(
        memory, "STORE", replace(memory.STORE, max_commit_keys=48, max_value_bytes=256 * 1024)
    )
    monkeypatch.setattr(memory, "validate_commit", validate_small_commit)
    monkeypatch.setattr(memory, "MemoryWatch", request.param)
    yield
    assert [
        each.getMessage() for each in caplog.get_records("call") if "the limit is" in each.getMessage()
    ] == []


@virtual
async def test_events_views_and_a_migration_fit_into_small_commits() -> None:
    app = App("small")
    numbers, sums = Topic(app, "numbers", int, key=str, partitions=1), app.map("sums", int)
    View(app, numbers, into=sums, fold=operator.add, initial=0)
    events = collect(numbers)

    @service(app)
    class Desk:
        @idempotent
        async def announce(self) -> None:
            await numbers.publish_many(NUMBERS)

    async with FaultyCluster(app) as old:
        await client(app, Desk).announce()
        await asyncio.gather(*(numbers.publish(number, after_s=5) for number in NUMBERS))
        await until(lambda: len(events) == 2 * MANY, 30)
        await asyncio.sleep(10)
        await old.stop(0)
        await asyncio.sleep(5)
        new = MemoryEngine(clock=SystemClock())
        await move(app, old, new)
    assert sorted(values(events)) == sorted(NUMBERS * 2)
    async with node(new, app):
        assert {item.key: item.value async for item in sums.scan()} == {str(n): 2 * n for n in NUMBERS}


@virtual
async def test_expiry_fits_into_small_commits() -> None:
    app = App("small")
    seats = app.map("seats", list[int])
    async with FaultyCluster(app) as cluster:
        await seats.put_many({str(number): [number] for number in NUMBERS}, ttl_s=20, atomic=False)
        assert await seats.get("7") == [7]
        await asyncio.sleep(30)
        assert not [each for each in await entries(cluster.store, app) if "/map/seats/" in each.key]


@virtual
async def test_long_calls_ticks_and_workflows_fit_into_small_commits() -> None:
    app = App("small")
    marks, queue = app.map("marks", int), app.queue("all")

    async def mark() -> int:
        for number in NUMBERS:
            await marks.put("last", number)
        return MANY

    @service(app)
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
    async with FaultyCluster(app):
        assert await client(app, Desk).work() == MANY
        assert await (await count.options(id="long").start(MANY)).result() == MANY
        await count.handle("long").fork("last", id="again")
        assert await (await count.options(id="again").start(MANY)).result() == MANY
        runs = await asyncio.gather(*(count.options(queue=queue, after_s=1).start(1) for _ in range(30)))
        assert [await run.result() for run in runs] == [1] * 30
        await asyncio.sleep(20)
        assert (await job.history())[0].status == "done"


@virtual
async def test_locks_and_actors_fit_into_small_commits() -> None:
    app = App("small")
    places = app.semaphore("places", 60)

    @actor(app)
    class Tally(Actor[int]):
        async def add(self) -> int:
            self.state += 1
            return self.state

    async with FaultyCluster(app) as cluster:
        assert max(await asyncio.gather(*(client(app, Tally).for_key("a").add() for _ in range(60)))) == 60
        leases = [await asyncio.create_task(places.acquire()) for _ in range(60)]
        await asyncio.sleep(5)
        assert not any(lease.lost for lease in leases)
        await force_release(cluster.store, "small", "semaphore", "places")
        await until(lambda: all(lease.lost for lease in leases), 10)


@virtual
async def test_duplicate_queue_messages_fit_into_small_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    class Broker:
        check = send = acknowledge = pause = release = close = staticmethod(await_nothing)

        async def receive(self, prefetch: int) -> list[QueueMessage]:
            await until(lambda: waiting, 900)
            return [waiting.pop() for _ in waiting[:prefetch]]

    waiting = [QueueMessage(Record(b"%d" % number), str(number)) for number in NUMBERS * 2]
    monkeypatch.setattr(
        "coterie.events.external.brokers.load_reference", lambda *_: lambda *_, **__: Broker()
    )
    app, handled = App("small"), list[int]()

    @Topic(app, "jobs", int, at="amqp://broker.invalid/jobs").subscribe(group="all", concurrency=100)
    async def handle(number: int) -> None:
        handled.append(number)

    async with FaultyCluster(app, brokers=True):
        await until(lambda: not waiting)
        await asyncio.sleep(5)
    assert sorted(handled) == NUMBERS


def noise(size: int) -> bytes:
    """Return bytes that cannot be compressed."""
    return random.Random(size).randbytes(size)


@virtual
async def test_large_reads_and_a_migration_of_large_values_fit_into_small_commits() -> None:
    app = App("small")
    files = app.map("files", bytes)

    @service(app)
    class Desk:
        @idempotent
        async def measure(self) -> int:
            size = sum([len(each.value) async for each in files.scan()])
            await files.put("index", noise(200_000))
            return size

    async with FaultyCluster(app) as old:
        for name in "abcd":
            await files.put(name, noise(250_000))
        assert await client(app, Desk).measure() == 1_000_000
        await old.stop(0)
        await asyncio.sleep(5)
        new = MemoryEngine(clock=SystemClock())
        await move(app, old, new)
    async with node(new, app):
        assert await files.get("d") == noise(250_000)


@virtual
async def test_dead_letters_of_large_events_and_batches_fit_into_small_commits() -> None:
    app = App("small")
    marks, handled = app.map("marks", int), list[int]()
    single, many = (Topic(app, name, bytes, partitions=1) for name in ("single", "many"))

    @single.subscribe(group="all", retry=Retry(attempts=1))
    async def handle(event: bytes) -> None:
        handled.append(len(event))
        if event:
            raise ValueError("too much")

    @many.subscribe_many(group="all", most=10, within_s=0.1, retry=Retry(attempts=1))
    async def handle_all(events: Sequence[bytes]) -> None:
        if any(events):
            await marks.put("half done", 1)
            raise ValueError("too much")
        handled.append(-1)

    async with FaultyCluster(app):
        await single.publish_many([noise(400_000), b""])
        await many.publish_many([noise(100_000)] * 4)
        await asyncio.sleep(10)
        await many.publish(b"")
        await until(lambda: sorted(handled) == [-1, 0, 400_000], 10)


@virtual
async def test_a_join_of_a_backlog_of_large_events_fits_into_small_commits() -> None:
    app, pairs = App("small"), list[int]()
    left, right = (Topic(app, name, bytes, key=lambda _: "one", partitions=1) for name in ("left", "right"))
    Join(app, "pairs", left, right, window=Sliding(1), then=lambda _txn, a, b: pairs.append(a[0] - b[0]))
    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        await cluster.stop(0)
        for number in range(20):
            for topic in (left, right):
                await topic.publish(bytes([number]) * 20_000)
            await asyncio.sleep(2)
        await cluster.add()
        await until(lambda: len(pairs) >= 20, 60)
    assert set(pairs) == {0}


@virtual
async def test_batches_large_payloads_and_a_full_mailbox_fit_into_small_commits() -> None:
    app = App("small")
    letter = app.signal("letter", bytes)

    @app.task
    async def echo(data: bytes) -> bytes:
        return data

    @app.workflow
    async def idle() -> None:
        pass

    async with FaultyCluster(app):
        assert await echo(noise(900_000)) == noise(900_000)
        for inputs in ([b"%d" % number for number in NUMBERS], [noise(30_000)] * 30):
            assert [each async for each in (await echo.map(inputs)).results()] == inputs
        run = await idle.options(after_s=600).start()
        for _ in range(8):
            await run.signal(letter, noise(30_000))
        with pytest.raises(Overloaded):
            await run.signal(letter, noise(30_000))


@virtual
async def test_the_snapshot_of_a_merged_map_fits_into_small_commits() -> None:
    app = App("small", payload_codec=Encrypting())
    files = EventualMap(app, "files", Register[bytes])
    async with FaultyCluster(app) as cluster:
        for number in range(15):
            await files.put(str(number), noise(100_000 + number), durable=True)

        async def is_saved() -> bool:
            pieces = [each.value for each in await entries(cluster.store, app) if "/piece/" in each.key]
            return sum(map(len, pieces)) > 1_000_000

        await until(is_saved)
        await deploy(cluster, app)
        assert await files.get("7", fresh=True) == noise(100_007)


@virtual
async def test_the_cleanup_of_verify_fits_into_small_commits() -> None:
    store = MemoryEngine(clock=SystemClock()).store
    for number in NUMBERS:
        await store.commit(Commit((Put(f"run/{number}", b""),)))
    await Target(store, None, "run").clear()
    assert (await store.scan("")).entries == ()
