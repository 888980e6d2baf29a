"""Synchronous code can do what asynchronous code can."""

import asyncio
import subprocess
import sys
import textwrap
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from pathlib import Path
from threading import Thread
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from asgiref.sync import async_to_sync, sync_to_async

from coterie import App, Principal, Retry, Transaction, acting_as, current_run, deadline, principal, receive
from coterie.errors import InvalidArgument, NotRunning
from coterie.testing import Cluster, cluster_fixture
from coterie.testing.sync_types import BlockingCluster
from coterie.types import BlockingHandle

app = App("shop")
stock = app.map("stock", int)
approved = app.signal("approved", bool)
cluster = cluster_fixture(app, nodes=2, lease_s=30)


@app.task
def add(a: int, b: int) -> int:
    return a + b


@app.workflow
async def order() -> bool:
    return await receive(approved)


@app.transactional
async def sell(txn: Transaction, item: str) -> None:
    txn.put(stock, item, await txn.get(stock, item, 0) - 1)


@app.workflow
async def quote() -> int:
    price.set(1)
    await receive(approved)
    return 2


@app.every(3600)
def sweep() -> None:
    swept.sync.update("floors", lambda count: count + 1, default=0)


price, swept = app.query("price", int), app.map("swept", int)
sums = app.schedules(add)


def test_the_sync_api_starts_signals_and_awaits_runs(cluster: Any) -> None:
    assert add.sync(1, 2) == add.sync.start(1, 2).result() == add.sync.options(id="x").run(1, 2) == 3
    assert add.options(id="x").sync.start(1, 2).sync.status().status == "done"
    assert [run.result() for run in add.sync.start_many([(1, 1), (2, 2)], id=lambda a, _: str(a))] == [2, 4]
    run = order.sync.start()
    cluster.run_until_idle()
    run.signal(approved, True)
    assert run.result() is True


def test_starting_a_task_from_sync_code_without_sync_is_refused() -> None:
    for call in (add, add.start, add.options(id="x").start):
        with pytest.raises(InvalidArgument, match=r"write add\.sync"):
            call(1, 2)
    with pytest.raises(AttributeError, match=r"add\.sync\.start.*db\.start"):
        add.delay(1, 2)
    with patch.object(add, "start") as start:
        assert isinstance(start, AsyncMock)


@pytest.mark.ci
def test_maps(cluster: Any) -> None:
    stock.sync.put_many({"tea": 2, "rum": 5})
    sell.sync("tea")
    assert {item.key: stock.sync.get(item.key) for item in stock.sync.scan()} == {"rum": 5, "tea": 1}


def test_the_sync_api_can_follow_a_run(cluster: BlockingCluster) -> None:
    run: BlockingHandle[int] = quote.sync.options(id="x").start()
    prices = run.follow(price)
    assert next(prices) == run.query(price) == 1
    run.signal(approved, True)
    assert (list(prices), quote.sync.handle("x").result(), run.path) == ([], 2, "quote/x")
    assert add.sync.local(1, 2) == 3
    assert len(quote.sync.find("done")) == 1


def test_the_sync_api_supports_watches(cluster: BlockingCluster) -> None:
    stock.sync.put("tea", 1)
    changes = stock.sync.watch()
    assert next(changes).value == 1
    stock.sync.update("tea", lambda count: count + 1, default=0)
    assert next(changes).value == 2
    changes.close()


def test_the_sync_api_supports_schedules(cluster: BlockingCluster) -> None:
    sweep.sync.pause()
    sweep.sync.trigger()
    sums.sync.add("one", 1, 2, every_s=3600).pause()
    [stored] = sums.sync.list()
    assert (stored.id, stored.arguments, stored.history()) == ("one", {"a": 1, "b": 2}, [])


def test_the_sync_api_supports_locks_semaphores_and_elections(cluster: BlockingCluster) -> None:
    with app.sync.read_write_lock("prices").read, app.sync.semaphore("tills", 2):
        pass
    with (election := app.sync.election("boss")):
        assert next(election.watch()) == election.leader() is not None
    lock = app.sync.lock("tea", wait_s=0)
    lock.release(lock.acquire())
    lock.release(lock.acquire())


@pytest.mark.ci
def test_a_lock_excludes_other_threads(cluster: Any) -> None:
    lock = app.lock("tea").sync

    def add_one(_: int) -> None:
        with lock as lease:
            stock.sync.put("tea", stock.sync.get("tea", 0) + 1, fence=lease)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(add_one, range(40)))
    with pytest.raises(KeyError), lock:
        raise KeyError
    with app.sync.lock("tea", wait_s=0):
        assert stock.sync.get("tea") == 40


def test_the_sync_api_passes_on_principals_and_deadlines(cluster: Any) -> None:
    async def who() -> str:
        return str(principal())

    with app.sync:
        with acting_as(Principal("user", "ada")), deadline(5):
            assert app.sync(who)() == "user:ada"
        assert app.sync(who)() != "user:ada"


@pytest.mark.parametrize("is_named", [False, True])
def test_a_test_with_a_cluster_cannot_reach_the_configured_engine(
    cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_named: bool
) -> None:
    monkeypatch.setenv("COTERIE_ENGINE", url := f"sqlite:///{tmp_path}/staging.db")

    async def connect() -> None:
        async with app.connect(url if is_named else None):
            pass

    with pytest.raises(NotRunning, match="while a test Cluster of the app"), ThreadPoolExecutor(1) as thread:
        thread.submit(asyncio.run, connect()).result()


async def test_the_sync_cluster_fixture_also_serves_async_tests(cluster: Any) -> None:
    assert await add(1, 2) == await asyncio.to_thread(add.sync, 1, 2) == 3
    with ThreadPoolExecutor(1) as stranger:
        assert await asyncio.wrap_future(stranger.submit(add.sync, 1, 2)) == 3


@pytest.mark.ci
def test_the_sync_api_connects_at_first_use_also_after_a_fork(tmp_path: Path) -> None:
    program = """
        import os
        from coterie import App

        app = App("forks")
        counts = app.map("counts", int)

        def add():
            return counts.sync.update("n", lambda n: n + 1, default=0)

        add()
        children = [os.fork() or os._exit(0 if [add() for _ in range(20)] else 1) for _ in range(3)]
        add()
        assert [os.waitpid(child, 0)[1] for child in children] == [0, 0, 0]
        print(add())
    """
    command = [sys.executable, "-W", "error", "-c", textwrap.dedent(program)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert (done.stdout, done.stderr) == ("63\n", "")


@pytest.mark.ci
@pytest.mark.parametrize("connection", ["contextlib.nullcontext()", "app.sync.connect()"])
def test_a_program_ends_although_it_has_left_a_scan_unfinished(connection: str, tmp_path: Path) -> None:
    program = f"""
        import contextlib
        from coterie import App

        app = App("counter")
        counts = app.map("counts", int)

        def keys():
            with {connection}:
                counts.sync.put_many(dict(a=1, b=2))
                for item in counts.sync.scan():
                    yield item.key

        print(next(unfinished := keys()))
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert (done.stdout, done.returncode) == ("a\n", 0), done.stderr


@pytest.mark.ci
def test_a_fork_shares_no_connection_with_its_parent(tmp_path: Path) -> None:
    program = """
        import os
        import sqlalchemy as sa
        from coterie import App
        from coterie.errors import NotRunning

        app, engine = App("forks"), sa.create_engine("sqlite:///own.db")
        counts, db = app.map("counts", int), app.sqlalchemy(engine, metadata := sa.MetaData())
        metadata.create_all(engine)

        with app.sync.connect("memory:"):
            if not os.fork():
                try:
                    counts.sync.get("n")
                except NotRunning:
                    os._exit(engine.pool.checkedin())
            print(engine.pool.checkedin(), os.wait()[1])
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout == "1 0\n", done.stderr


@pytest.mark.ci
def test_the_child_of_a_fork_runs_no_finalizers_of_its_parent(tmp_path: Path) -> None:
    """uvloop forks for each subprocess. A finalizer that waits for a thread would hang both processes."""
    program = """
        import gc, os
        from coterie import App

        class Garbage:
            def __del__(self):
                if os.getpid() != parent:
                    os._exit(1)

        parent, apps = os.getpid(), [App("many") for _ in range(5000)]
        gc.collect()
        garbage = Garbage()
        garbage.cycle = garbage
        del garbage
        print(os.waitpid(os.fork() or os._exit(0), 0)[1])
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout == "0\n", done.stderr


def test_a_forgotten_sync_is_refused_by_every_handle(cluster: BlockingCluster) -> None:
    forgetful: list[Callable[[], object]] = [
        lambda: stock.put("tea", 1),
        lambda: sell("tea"),
        lambda: order.start(),  # noqa: PLW0108 - it is the call that is refused
    ]
    for call in forgetful:
        with pytest.raises(InvalidArgument, match=r"would do nothing here.*\.sync"), app.sync:
            call()
    assert stock.sync.get("tea") is None


async def test_a_view_can_hand_a_call_back_to_the_loop_with_asgiref() -> None:
    bridged = App("bridged")
    names = bridged.map("names", int)
    async with Cluster(bridged, nodes=1):
        await sync_to_async(lambda: async_to_sync(names.put)("tea", 1))()
        assert await names.get("tea") == 1


def test_a_retry_repeats_the_effects_of_a_thread_that_the_task_started() -> None:
    threaded = App("threaded")
    counts = threaded.map("counts", int)

    def add() -> None:
        counts.sync.update("times", lambda count: count + 1, default=0)

    @threaded.task(retry=Retry(attempts=2, base_s=0.001))
    def begin() -> None:
        Context().run((thread := Thread(target=add)).start)  # Some builds of Python pass the context on.
        thread.join()
        if current_run().attempt == 1:
            raise OSError

    with Cluster(threaded, nodes=1).sync:
        begin.sync()
        assert counts.sync.get("times") == 2


def test_a_blocking_method_can_be_patched_and_is_offered_by_dir() -> None:
    @App("patched").task
    def send_mail(address: str) -> None: ...

    assert "start" in dir(send_mail.sync)
    with patch.object(send_mail.sync, "start") as start:
        assert send_mail.sync.start is start
    assert send_mail.sync.start is not start


def test_a_handle_is_freed_without_the_garbage_collector_after_it_has_used_sync() -> None:
    @App("freed").task
    def send_mail(address: str) -> None: ...

    handle = send_mail.handle("first")
    assert handle.sync.id == "first"
    reference = weakref.ref(handle)
    del handle
    assert reference() is None
