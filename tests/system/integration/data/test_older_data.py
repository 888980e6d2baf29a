"""A server has older data than before, or none, while clients run: they serve what it has now."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import asyncpg
import pytest
from lab import servers as lab
from lab.conformance.store.fixture import Replay, contents
from redis.asyncio import Redis
from virtual import until

from coterie import App, services
from coterie._core.cluster.membership import MembershipBlock
from coterie._core.node import Node, NodeConfig
from coterie._core.node.engines import open_engine
from coterie._core.ports import Engine, Store
from coterie._core.ports.store import Check, Commit, Fence, Put
from coterie._core.system import SystemClock, SystemEntropy
from coterie.actors import Actor, actor
from coterie.errors import CoterieError, Fenced, LeaseLost, Unavailable

pytestmark = pytest.mark.nightly

patience_s = 300.0
Fault = Callable[[lab.Cluster, Path], Awaitable[None]]


async def put_back(cluster: lab.Cluster, copy: Path) -> None:
    await cluster.kill(0)
    shutil.rmtree(cluster.members[0].data)
    shutil.copytree(copy, cluster.members[0].data)
    await cluster.restart(0)


async def wipe(cluster: lab.Cluster, _: Path) -> None:
    """Let the server begin with an empty folder."""
    await cluster.kill(0)
    for each in cluster.members[0].data.iterdir():
        shutil.rmtree(each) if each.is_dir() else each.unlink()
    await cluster.restart(0)


async def flush(cluster: lab.Cluster, _: Path) -> None:
    client = Redis.from_url(cluster.urls[0])
    await client.flushall()
    await client.aclose()


async def drop_schema(cluster: lab.Cluster, _: Path) -> None:
    connection = await asyncpg.connect(cluster.url)
    while await connection.fetchval("SELECT to_regnamespace('coterie') IS NOT NULL"):
        with suppress(asyncpg.DeadlockDetectedError):  # A running client locks the tables in another order.
            await connection.execute("DROP SCHEMA coterie CASCADE")
    await connection.close()


CASES: dict[str, tuple[str, Fault]] = {
    "etcd-restored": ("etcd", put_back),
    "etcd-wiped": ("etcd", wipe),
    "postgres-restored": ("postgres", put_back),
    "postgres-emptied": ("postgres", drop_schema),
    "redis-restored": ("redis", put_back),
    "redis-wiped": ("redis", wipe),
    "redis-emptied": ("redis", flush),
    "zookeeper-restored": ("zookeeper", put_back),
    "consul-restored": ("consul", put_back),
}


@asynccontextmanager
async def client(url: str) -> AsyncIterator[Engine]:
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    try:
        yield engine
    finally:
        await engine.close()


def store_of(engine: Engine) -> Store:
    assert engine.store is not None
    return engine.store


async def follow(store: Store, replay: Replay) -> None:
    async with aclosing(store.watch("")) as watch:
        async for batch in watch:
            replay.apply(batch)


async def again(work: Callable[[], Awaitable[object]]) -> None:
    """Do something that may fail while the server comes back."""
    async with asyncio.timeout(patience_s):
        while True:
            with suppress(Unavailable):
                await work()
                return
            await asyncio.sleep(0.05)


async def until_same(running: Store, fresh: Store, replay: Replay) -> None:
    """Wait until the reads and the watch of the running client show what a new client reads."""
    there = here = None
    try:
        async with asyncio.timeout(patience_s):
            while True:
                with suppress(Unavailable):
                    there, here = await contents(fresh), await contents(running)
                    if here == there == replay.state:
                        return
                await asyncio.sleep(0.05)
    except TimeoutError:
        raise AssertionError(
            f"there is {there}; it reads {here}, and its watch shows {replay.state}"
        ) from None


@pytest.mark.parametrize("overtaken", [False, True], ids=["", "overtaken"])
@pytest.mark.parametrize("case", CASES)
@pytest.mark.servers
async def test_clients_serve_what_the_server_has(case: str, overtaken: bool, tmp_path: Path) -> None:
    await check(case, overtaken, tmp_path)


async def check(case: str, overtaken: bool, tmp_path: Path) -> None:
    server, fault = CASES[case]
    replay = Replay()
    async with lab.start(server) as cluster, client(cluster.engine_url) as engine:
        store = store_of(engine)
        following = asyncio.create_task(follow(store, replay))
        await store.commit(Commit((Put("a", b"old"), Put("b", b"old")), fences=(Fence("lock", 5),)))
        await cluster.stop(0)
        shutil.copytree(cluster.members[0].data, tmp_path / "copy")
        await cluster.restart(0)
        await again(lambda: store.get("a"))
        for number in range(50):
            version = await store.commit(Commit((Put("a", b"%d" % number), Put("c", b"new")), ("b",)))
        await store.commit(Commit((Put("a", b"new"),), fences=(Fence("lock", 1000),)))
        lease = await store.grant(300)
        await store.commit(Commit((Put("leased", b"", lease),)))
        await until_same(store, store, replay)

        await fault(cluster, tmp_path / "copy")

        async with client(cluster.engine_url) as other:
            fresh = store_of(other)
            if overtaken:
                for number in range(100):
                    await fresh.commit(Commit((Put("d", b"%d" % number),)))
            await check_together(store, fresh, replay, version, lease)
        following.cancel()


async def check_together(store: Store, fresh: Store, replay: Replay, version: int, lease: int) -> None:
    """The running client and a new one agree on everything.

    `version` and `lease` are from a time that the server does not know of.
    """
    await until_same(store, fresh, replay)
    assert replay.state.get("a") != b"new"
    with pytest.raises(CoterieError):
        await store.commit(Commit((Put("a", b"wrong"),), (), (Check("a", version),)))
    entry = await fresh.get("a")
    check = Check("a", 0 if entry is None else entry.version)
    await again(lambda: store.commit(Commit((Put("a", b"1"),), (), (check,), (Fence("lock", 6),))))
    await again(lambda: fresh.commit(Commit((Put("b", b"1"),), fences=(Fence("lock", 7),))))
    for each in (store, fresh):
        with pytest.raises(Fenced):
            await each.commit(Commit((Put("b", b"wrong"),), fences=(Fence("lock", 6),)))
    with pytest.raises(LeaseLost):
        await store.renew(lease)
    await store.commit(Commit((Put("leased", b"", await store.grant(300)),)))
    await until_same(store, fresh, replay)


@pytest.mark.servers("postgres")
async def test_clients_serve_what_a_replica_has_that_was_behind() -> None:
    replay = Replay()
    async with (
        lab.start("postgres", members=3, network="proxy") as cluster,
        client(cluster.url) as engine,
    ):
        store = store_of(engine)
        following = asyncio.create_task(follow(store, replay))
        await store.commit(Commit((Put("a", b"old"), Put("b", b"old")), fences=(Fence("lock", 5),)))
        replica = await asyncpg.connect(cluster.urls[1])
        while await replica.fetchval("SELECT to_regclass('coterie.fences') IS NULL"):
            await asyncio.sleep(0.01)
        while await replica.fetchval("SELECT count(*) FROM coterie.fences") == 0:
            await asyncio.sleep(0.01)
        await replica.close()
        await cluster.partition({0}, {1, 2})
        version = await store.commit(Commit((Put("a", b"new"),), fences=(Fence("lock", 1000),)))
        lease = await store.grant(300)
        await until_same(store, store, replay)
        await cluster.kill(0)
        await cluster.promote(1)
        await cluster.heal()
        async with client(cluster.urls[1]) as other:
            await check_together(store, store_of(other), replay, version, lease)
        following.cancel()


@pytest.mark.parametrize(
    "server",
    [pytest.param(each, marks=pytest.mark.servers(each)) for each in ("postgres", "redis", "etcd")],
)
async def test_watches_and_schedules_follow_a_restored_server(server: str, tmp_path: Path) -> None:
    app = App("shop")
    prices = app.map("prices", int)
    shown: dict[str, int | None] = {}
    ticks: list[None] = []

    @app.every(0.2)
    async def sweep() -> None:
        ticks.append(None)

    async def show() -> None:
        async for change in prices.watch():
            shown[change.key] = change.value

    async def until(holds: Callable[[], bool]) -> None:
        async with asyncio.timeout(patience_s):
            while not holds():
                await asyncio.sleep(0.05)

    async def tick_twice() -> None:
        ticks.clear()
        await until(lambda: len(ticks) >= 2)

    async with lab.start(server) as cluster:
        node = Node(app, NodeConfig(engine=cluster.engine_url, listen="127.0.0.1:0", http="off"))
        await node.start()
        showing = asyncio.create_task(show())
        try:
            await prices.put("tea", 1)
            await cluster.stop(0)
            shutil.copytree(cluster.members[0].data, tmp_path / "copy")
            await cluster.restart(0)
            for price in range(2, 500):
                await again(partial(prices.put, "tea", price))
            await prices.put("milk", 1)
            await tick_twice()
            await until(lambda: shown == {"tea": 499, "milk": 1})

            await put_back(cluster, tmp_path / "copy")

            await until(lambda: shown == {"tea": 1, "milk": None})
            await tick_twice()
        finally:
            showing.cancel()
            await node.close()


@pytest.mark.servers("redis")
async def test_the_actors_of_a_running_node_answer_again_after_a_restore(tmp_path: Path) -> None:
    app = App("shop")
    prices = app.map("prices", int)

    @actor(app)
    class Cart(Actor[int]):
        async def size(self) -> int:
            return self.state

    async with lab.start("redis") as cluster:
        config = NodeConfig(engine=cluster.engine_url, listen="127.0.0.1:0", http="off")
        await asyncio.create_task((node := Node(app, config)).start())
        await node.close()
        await cluster.stop(0)
        shutil.copytree(cluster.members[0].data, tmp_path / "copy")
        await cluster.restart(0)
        await (node := Node(app, config)).start()
        try:
            for price in range(300):  # The claims of the node get versions that the copy is far from.
                await prices.put("tea", price)
            size = services.client(app, Cart).for_key("ada").size
            await again(size)
            membership = node.runtime.block(MembershipBlock).membership
            lease = membership.lease
            await put_back(cluster, tmp_path / "copy")
            await until(lambda: membership.lease not in {None, lease})
            await again(size)
        finally:
            await node.close()
