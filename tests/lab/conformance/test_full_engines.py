"""Each engine tells the truth when its server is full, and the doctor warns before that."""

import asyncio
import os
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

import psycopg
import pytest
from core.runs.real_nodes import results, running
from engines.integration.etcd.etcd_tools import reclaim_space
from lab import servers as lab
from lab.conformance import FullStoreFixture, FullStoreSuite, run_check, store_fixture
from redis.asyncio import Redis
from requirements import not_tested
from system.drills.on_call import findings

from coterie import App
from coterie._core.node.engines import open_engine
from coterie._ops.admin.run_changes import terminate_runs
from coterie.errors import Overloaded

MEGABYTE = 1024 * 1024


@contextmanager
def small_disk(megabytes: int) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        mount = ("mount", "-t", "tmpfs", "-o", f"size={megabytes}m,mode=777", "tmpfs", folder)
        if subprocess.run(mount, check=False, capture_output=True).returncode:
            not_tested("mounting a small disk needs root")
        try:
            Path(folder, "other").write_bytes(bytes(2 * MEGABYTE))
            yield folder
        finally:
            subprocess.run(("umount", "--lazy", folder), check=True)


async def nothing() -> None: ...


async def delete_other_file(folder: str) -> None:
    Path(folder, "other").unlink()


@asynccontextmanager
async def sqlite() -> AsyncIterator[tuple]:
    with small_disk(20) as folder:
        yield f"sqlite:///{folder}/engine.db", partial(delete_other_file, folder), nothing


@asynccontextmanager
async def postgres() -> AsyncIterator[tuple]:
    """The tables are on a disk of their own. A server whose WAL has no space stops altogether."""
    with small_disk(24) as folder:
        async with lab.start("postgres") as server:
            with psycopg.connect(server.url, autocommit=True) as admin:
                [(data,)] = admin.execute("SHOW data_directory")
                os.chown(folder, os.stat(data).st_uid, -1)  # noqa: PTH116
                admin.execute(f"CREATE TABLESPACE small LOCATION '{folder}'".encode())
                admin.execute("CREATE DATABASE cramped TABLESPACE small")
            url = f"{server.url.rpartition('/')[0]}/cramped"

            def vacuum() -> None:
                with psycopg.connect(url, autocommit=True) as admin:
                    admin.execute("VACUUM")

            yield url, partial(delete_other_file, folder), partial(asyncio.to_thread, vacuum)


@asynccontextmanager
async def redis(server: str = "redis") -> AsyncIterator[tuple]:
    async with lab.start(server, settings={"maxmemory": str(20 * MEGABYTE)}) as cluster:
        yield cluster.url, nothing, nothing


@asynccontextmanager
async def redis_with_a_cache(server: str = "redis", *, pages: int = 5) -> AsyncIterator[tuple]:
    """Another program has keys with an expiry, in a database of its own. 1,000 pages fill the server."""
    settings = {"maxmemory": str(20 * MEGABYTE), "maxmemory-policy": "volatile-lru"}
    async with lab.start(server, settings=settings) as cluster:
        async with Redis.from_url(f"redis://{cluster.addresses[0]}/1") as cache:
            filling = cache.pipeline(transaction=False)
            for page in range(pages):
                filling.set(f"page:{page}", bytes(20_000), ex=3600)
            await filling.execute()
        yield cluster.url, nothing, nothing


@asynccontextmanager
async def etcd() -> AsyncIterator[tuple]:
    async with lab.start("etcd", settings={"quota-backend-bytes": str(20 * MEGABYTE)}) as cluster:
        yield cluster.url, nothing, partial(reclaim_space, cluster.url)


NIGHTLY = pytest.mark.nightly
SQLITE = pytest.param(sqlite, marks=pytest.mark.ci)
POSTGRES = pytest.param(postgres, marks=[NIGHTLY, pytest.mark.servers("postgres")])
REDIS = pytest.param(redis, marks=[pytest.mark.ci, pytest.mark.servers("redis")])
VALKEY = pytest.param(partial(redis, "valkey"), marks=[NIGHTLY, pytest.mark.servers("valkey")], id="valkey")
FEW_EXPIRE = pytest.param(redis_with_a_cache, marks=REDIS.marks, id="redis with a few keys that expire")
FULL_CACHE = pytest.param(
    partial(redis_with_a_cache, "valkey", pages=1200), marks=VALKEY.marks, id="valkey with a full cache"
)
ETCD = pytest.param(etcd, marks=[NIGHTLY, pytest.mark.servers("etcd")])


@pytest.mark.parametrize("server", [SQLITE, POSTGRES, REDIS, VALKEY, ETCD])
async def test_a_full_store(server) -> None:
    @asynccontextmanager
    async def fixture() -> AsyncIterator[FullStoreFixture]:
        async with server() as (url, *steps), store_fixture(open_engine, url) as stores:
            yield FullStoreFixture(stores.store, *steps)

    [check] = FullStoreSuite().checks()
    assert await run_check(check, fixture)


@pytest.mark.parametrize("server", [SQLITE, REDIS, FEW_EXPIRE, FULL_CACHE, ETCD])
async def test_the_doctor_warns_while_writes_still_succeed(server) -> None:
    app = App("archive")
    files = app.map("files", bytes)
    async with server() as (url, *_), running(app, url) as node:
        written = 0
        while "engine_nearly_full" not in await findings(node):
            await files.put(str(written), os.urandom(MEGABYTE // 2))
            written += 1
        assert written > 10
        for name in ("one", "two", "three"):
            await files.put(name, os.urandom(MEGABYTE // 2))


@pytest.mark.ci
@pytest.mark.servers("redis")
@pytest.mark.parametrize("forbidden", [(), ("-memory", "-config")], ids=["all commands", "managed"])
async def test_redis_accepts_runs_beside_a_cache_that_keeps_it_full(forbidden: tuple[str, ...]) -> None:
    app = App("archive")

    @app.task
    async def store(_document: bytes) -> None: ...

    async with redis_with_a_cache(pages=1200) as (url, *_), Redis.from_url(url.partition("?")[0]) as admin:
        assert (await admin.info("stats"))["evicted_keys"]
        await admin.execute_command("ACL", "SETUSER", "ann", "on", ">a", "~{coterie}:*", "+@all", *forbidden)
        async with running(app, url.replace("//", "//ann:a@")) as node:
            assert "engine_nearly_full" not in await findings(node)
            await results(*[await store.start(os.urandom(50_000)) for _ in range(10)])


@pytest.mark.parametrize("server", [REDIS, FEW_EXPIRE, FULL_CACHE])
async def test_redis_refuses_new_runs_while_it_still_has_room_for_its_backlog(server) -> None:
    app = App("archive")

    @app.task
    async def store(_document: bytes) -> None: ...

    async with server() as (url, *_):
        runs = []
        async with app.connect(url):
            with pytest.raises(Overloaded, match="nearly out of memory"):  # noqa: PT012 - until it is full
                while True:
                    runs.append(await store.start(os.urandom(50_000)))
                    await asyncio.sleep(0.008)
        async with running(app, url), asyncio.timeout(20):
            await results(*[store.handle(run.id) for run in runs])


@pytest.mark.ci
@pytest.mark.servers("redis")
async def test_a_backlog_is_removed_from_a_redis_that_is_over_its_limit() -> None:
    app = App("archive")

    @app.task
    async def store(_document: bytes) -> None: ...

    async with redis() as (url, *_), Redis.from_url(url.partition("?")[0]) as admin:
        async with app.connect(url):
            for _ in range(250):
                await store.start(os.urandom(20_000))
        await admin.config_set("maxmemory", 4 * MEGABYTE)
        async with app.connect(url) as connection:
            with pytest.raises(Overloaded, match="memory"):
                await store.start(b"")
            await terminate_runs(connection.runtime, status=("queued",))
            await app.runs().delete(all=True)
        async with running(app, url), asyncio.timeout(20):
            await results(await store.start(b""))
