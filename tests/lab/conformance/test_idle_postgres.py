"""An idle client asks little of PostgreSQL, and misses nothing.

Where `idle_poll_s` is an hour, only a hint can bring news before the test is ended.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from typing import Any

import asyncpg
import pytest
from servers import fresh_name, shared

from coterie import App
from coterie._core.engines.postgres.engine import PostgresEngine, open_engine
from coterie._core.engines.postgres.hints import checksum
from coterie._core.ports.log import Record
from coterie._core.ports.store import Commit, Put, Watch
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import NotFound
from coterie.testing import Cluster

from .engines import pooled_url

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres")]


class Place:
    """A schema of the shared server. Clients use a role of the same name; `sql` is the administrator's."""

    def __init__(self, stack: AsyncExitStack, sql: Any, name: str) -> None:
        self.sql = sql
        self.name = name
        self.url = f"postgresql://{name}@{shared('postgres').url.partition('@')[2]}?schema={name}"
        self._stack = stack

    async def client(self, url: str = "") -> PostgresEngine:
        url = f"{url or self.url}&idle_poll_s=3600"
        engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
        self._stack.push_async_callback(engine.close)
        return engine

    async def watch(self, engine: PostgresEngine, prefix: str) -> Watch:
        watch = await self._stack.enter_async_context(aclosing(engine.store.watch(prefix)))
        await anext(watch)
        return watch

    async def connections(self) -> int:
        count = "SELECT count(*) FROM pg_stat_activity WHERE usename = $1"
        return int(await self.sql.fetchval(count, self.name))


@pytest.fixture
async def place() -> AsyncIterator[Place]:
    async with AsyncExitStack() as stack:
        sql, name = await asyncpg.connect(shared("postgres").url), fresh_name("idle")
        stack.push_async_callback(sql.close)
        await sql.execute(f"CREATE ROLE {name} LOGIN; CREATE SCHEMA AUTHORIZATION {name}")
        yield Place(stack, sql, name)


def put(key: str, lease: int = 0) -> Commit:
    return Commit((Put(key, b"", lease),))


def polls(engine: PostgresEngine) -> int:
    return int(engine.statistics()["store_polls"])


async def at_rest(engine: PostgresEngine) -> None:
    """Return when the engine has not polled for a while."""
    before = -1
    while before != (before := polls(engine)):
        await asyncio.sleep(0.1)


async def until(condition: Callable[[], Awaitable[object]]) -> None:
    while not await condition():
        await asyncio.sleep(0.02)


async def next_keys(watch: Watch) -> list[str]:
    return [change.key for change in (await anext(watch)).changes]


@pytest.mark.parametrize("prefix", ["", "sh", "shop/", "shop/ord", "shop/orders/7"])
async def test_a_watch_is_woken_even_by_a_client_that_exits_immediately(place: Place, prefix: str) -> None:
    idle, writer = await place.client(), await place.client()
    watch = await place.watch(idle, prefix)
    await at_rest(idle)
    await writer.store.commit(put("shop/orders/7"))
    await writer.close()
    assert await next_keys(watch) == ["shop/orders/7"]


async def test_a_watch_is_woken_by_more_keys_than_a_hint_can_name(place: Place) -> None:
    idle, writer = await place.client(), await place.client()
    watch = await place.watch(idle, "last/")
    await at_rest(idle)
    await writer.store.commit(Commit((*(Put(f"{n}/" * 20, b"") for n in range(100)), Put("last/key", b""))))
    assert await next_keys(watch) == ["last/key"]


async def test_readers_are_woken_by_a_record_and_by_the_end_of_their_topic(place: Place) -> None:
    idle, writer = await place.client(), await place.client()
    await writer.log.create("news", 2)
    first, second = (asyncio.create_task(idle.log.wait("news", number, 0)) for number in range(2))
    await at_rest(idle)
    await writer.log.append("news", 1, [Record(b"rain")])
    await second
    await at_rest(idle)
    assert not first.done()
    await writer.log.delete("news")
    with pytest.raises(NotFound):
        await first


async def test_a_short_lease_ends_though_its_client_is_gone(place: Place) -> None:
    idle, holder = await place.client(), await place.client()
    await at_rest(idle)
    await holder.store.commit(put("lock", await holder.store.grant(3)))
    await holder.close()
    await until(lambda: place.sql.fetchval(f"SELECT count(*) = 0 FROM {place.name}.kv"))


async def test_unrelated_changes_cause_no_poll_and_hints_reveal_no_key(place: Place) -> None:
    idle, writer = await place.client(), await place.client()
    await writer.log.create("news", 2)
    watch = await place.watch(idle, "shop/orders/")
    await place.watch(writer, "shop/users/")
    reading = asyncio.create_task(idle.log.wait("news", 0, 0))
    hints: asyncio.Queue[str] = asyncio.Queue()
    await place.sql.add_listener(place.name, lambda *told: hints.put_nowait(told[-1]))
    await at_rest(idle)
    before = polls(idle)
    for _ in range(15):
        await writer.store.commit(put("shop/users/mallory/name"))
        assert "mallory" not in await hints.get()
        await writer.log.append("news", 1, [Record(b"")])
        await hints.get()
    assert polls(idle) - before < 10
    await writer.store.commit(put("shop/orders/1"))
    assert await next_keys(watch) == ["shop/orders/1"]
    reading.cancel()


async def test_unwatched_changes_are_neither_logged_nor_announced(place: Place) -> None:
    idle, writer = await place.client(), await place.client()
    watch = await place.watch(idle, "shop/orders/")
    for number in range(5):
        await writer.store.commit(put(f"shop/users/{number}"))
    await at_rest(writer)
    assert writer.statistics()["hints_sent"] == 0
    await writer.store.commit(put("shop/orders/1"))
    assert await next_keys(watch) == ["shop/orders/1"]
    assert await place.sql.fetch(f"SELECT key FROM {place.name}.changes") == [("shop/orders/1",)]


async def test_a_node_does_not_subscribe_to_the_ordinary_writes_of_its_app(place: Place) -> None:
    app = App("shop")
    orders = app.map("orders", int)
    recorded = asyncio.Event()

    @app.task
    async def record_order() -> None:
        await orders.put("first", 1)
        recorded.set()

    subscriptions = f"SELECT count(*) FROM {place.name}.subscriptions WHERE starts_with(prefix, 'shop/')"
    async with Cluster(app, nodes=1, engine=place.url):
        # The node watches the members, its inbox and the controls of the queues.
        await until(lambda: place.sql.fetchval(f"SELECT ({subscriptions}) >= 3"))
        await record_order.start()
        await recorded.wait()
    assert await place.sql.fetch(f"SELECT key FROM {place.name}.changes WHERE key LIKE '%order%'") == []


async def test_a_new_watch_waits_for_a_commit_that_has_not_seen_its_subscription(place: Place) -> None:
    watcher, writer = await place.client(), await place.client()
    await writer.store.commit(put("first"))
    async with place.sql.transaction():  # A commit stops after its writes, at the row of its answer.
        await place.sql.execute(f"LOCK {place.name}.answers")
        writing = asyncio.create_task(writer.store.commit(put("shop/orders/1")))
        await until(lambda: place.sql.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"))
        watching = asyncio.create_task(anext(watch := watcher.store.watch("shop/orders/")))
        await asyncio.wait([watching], timeout=0.3)
    await writing
    assert [change.key for change in (await watching).changes] == ["shop/orders/1"]
    await watch.aclose()


async def test_a_watch_renews_its_subscription_and_begins_again_if_that_was_lost(place: Place) -> None:
    idle, writer = await place.client(), await place.client()
    watch, table = await place.watch(idle, "shop/orders/"), f"{place.name}.subscriptions"
    await place.sql.execute(f"UPDATE {table} SET ends = now() + interval '20 s'")
    await writer.store.commit(put("shop/orders/1"))
    assert await next_keys(watch) == ["shop/orders/1"]
    await until(lambda: place.sql.fetchval(f"SELECT ends > now() + interval '30 s' FROM {table}"))
    await place.sql.execute(f"DELETE FROM {table}")
    await writer.store.commit(put("shop/orders/2"))
    await place.watch(writer, "shop/orders/")
    await writer.store.commit(put("shop/orders/3"))
    assert await next_keys(watch) == ["shop/orders/1", "shop/orders/2", "shop/orders/3"]


async def test_busy_clients_share_a_rate_limit_for_hints(place: Place) -> None:
    writers = [await place.client() for _ in range(4)]
    await place.watch(writers[0], "")
    time = asyncio.get_running_loop().time
    began = time()

    async def write(engine: PostgresEngine, key: str) -> None:
        for _ in range(150):
            await engine.store.commit(Commit((Put(key, b""),), relaxed=True))

    await asyncio.gather(*(write(engine, f"key{number}") for number, engine in enumerate(writers)))
    sent = sum(int(engine.statistics()["hints_sent"]) for engine in writers)
    assert sent <= 30 + 100 * (time() - began)


async def test_the_last_change_of_a_busy_prefix_reaches_even_a_new_client(place: Place) -> None:
    writer, busy = await place.client(f"{place.url}&poll_s=0.25"), list[str]()
    await place.sql.add_listener(place.name, lambda *told: busy.extend(told[-1].partition("+")[2].split()))
    await place.watch(writer, "meters/")
    while checksum("meters/") not in busy:
        # The hints of others use up the ration.
        await place.sql.execute("SELECT pg_notify($1, n::text) FROM generate_series(1, 100) n", place.name)
        await writer.store.commit(put("meters/first"))
    late = await place.client()  # It has not heard that the folder is busy.
    watch = await place.watch(late, "meters/last")
    await at_rest(late)
    await writer.store.commit(put("meters/last"))
    assert await next_keys(watch) == ["meters/last"]


async def test_only_watchers_of_a_busy_prefix_poll_and_only_for_a_while(place: Place) -> None:
    concerned, other = await place.client(), await place.client()
    await place.watch(concerned, "meters/")
    await place.watch(other, "orders/")
    await at_rest(other)
    before, for_one_hint = polls(other), 0
    while for_one_hint < 5:  # A loaded machine may need several tries.
        start = polls(concerned)
        await place.sql.execute("SELECT pg_notify($1, $2)", place.name, f"writer + {checksum('meters/')}")
        await at_rest(concerned)
        for_one_hint = polls(concerned) - start
    assert polls(other) - before < 5


async def test_a_client_that_has_lost_its_connections_listens_again(place: Place) -> None:
    idle, writer = await place.client(), await place.client()
    watch = await place.watch(idle, "")
    await at_rest(idle)
    await place.sql.execute(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = $1", place.name
    )
    for key in ("meanwhile", "later"):
        await writer.store.commit(put(key))
        assert await next_keys(watch) == [key]
        await at_rest(idle)


async def test_one_connection_is_enough_for_everything(place: Place) -> None:
    await place.sql.execute(f"ALTER ROLE {place.name} CONNECTION LIMIT 1")
    only = await place.client()
    other = await place.client(place.url.replace(f"//{place.name}@", "//postgres@"))
    watch = await place.watch(only, "from/")
    await only.log.create("news", 1)

    async def work(key: str) -> None:
        await only.store.commit(put(key, await only.store.grant(60)))
        offset = await only.log.append("news", 0, [Record(b"")])
        assert await only.store.get(key)
        assert (await only.store.scan(key)).entries
        assert (await only.log.read("news", 0, offset)).records

    await asyncio.gather(*(work(f"key{number}") for number in range(20)))
    await at_rest(only)
    await other.store.commit(put("from/other"))
    assert await next_keys(watch) == ["from/other"]


async def test_connections_are_added_while_statements_wait_and_closed_afterwards(place: Place) -> None:
    engine = await place.client()
    await engine.log.create("news", 1)
    async with place.sql.transaction():
        await place.sql.execute(f"LOCK {place.name}.records")
        reads = asyncio.gather(*(engine.log.read("news", 0, offset) for offset in range(20)))
        waiting = f"SELECT count(*) >= 3 FROM pg_locks WHERE relation = '{place.name}.records'::regclass"
        await until(lambda: place.sql.fetchval(f"{waiting} AND NOT granted"))
        await engine.store.commit(put("not held up"))
    await reads
    assert int(engine.statistics()["connections_made"]) >= 4
    while await place.connections() > 2:
        await asyncio.sleep(0.1)


async def test_a_poll_reads_no_leases_that_are_far_from_their_end(place: Place) -> None:
    await (await place.client()).close()
    await place.sql.execute(
        f"INSERT INTO {place.name}.leases (id, ttl_us, ends)"
        " SELECT -n, 0, now() + interval '1 day' FROM generate_series(1, 5000) n;"
        f" ANALYZE {place.name}.leases"
    )
    engine = await place.client()
    watch = await place.watch(engine, "")
    await engine.store.commit(put("key"))
    await anext(watch)
    await engine.close()
    while await place.connections():  # A connection reports its counts when it ends.
        await asyncio.sleep(0.02)
    read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relid = $1::text::regclass"
    assert await place.sql.fetchval(read, f"{place.name}.leases") < 5000


async def test_old_changes_are_deleted_and_newer_ones_are_kept(place: Place) -> None:
    engine = await place.client()
    await place.watch(engine, "")
    await at_rest(engine)
    mark = f"INSERT INTO {place.name}.marks VALUES (clock_timestamp(), pg_current_snapshot())"
    await engine.store.commit(put("old"))
    await place.sql.execute(mark)
    await engine.store.commit(put("new"))
    await place.sql.execute(f"UPDATE {place.name}.marks SET at = at - interval '1 minute'")
    await place.client()
    await until(lambda: place.sql.fetchval(f"SELECT bool_or(pruned) FROM {place.name}.marks"))
    assert await place.sql.fetch(f"SELECT key FROM {place.name}.changes") == [("new",)]
    assert await place.sql.fetchval(f"SELECT count(*) FROM {place.name}.marks") == 2


@pytest.mark.servers("pgbouncer")
async def test_behind_a_pooler_listen_is_not_used_and_polls_back_off(place: Place) -> None:
    url = pooled_url()
    idle, writer = await place.client(url), await place.client(url)
    await writer.log.create("news", 1)
    watch = await place.watch(idle, "")
    reading = asyncio.create_task(idle.log.wait("news", 0, 0))
    await asyncio.sleep(2)
    assert polls(idle) < 50  # It would be 100 without a longer pause; with it, 50 take ten minutes.
    await writer.store.commit(put("key"))
    await writer.log.append("news", 0, [Record(b"rain")])
    assert await next_keys(watch) == ["key"]
    await reading
    async with AsyncExitStack() as stack:
        for _ in range(3):  # All connections that the pooler has.
            connection = await asyncpg.connect(url.partition("?")[0], statement_cache_size=0)
            stack.push_async_callback(connection.close)
            await stack.enter_async_context(connection.transaction())
            assert await connection.fetch("SELECT pg_listening_channels()") == []
