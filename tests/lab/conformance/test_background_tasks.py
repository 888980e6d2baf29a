"""An engine goes on when what its background tasks wait for is cancelled, or fails as a bug would."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coterie._core.concurrency.background import Background
from coterie._core.ports.store import Commit, Put, Store, Watch
from coterie.errors import Unavailable

from .engines import STORES

pytestmark = [pytest.mark.ci, pytest.mark.servers]

TASKS = {
    "sqlite-follower": {"the search for the writer of the SQLite file"},
    "etcd": {"a watch of etcd", "the compaction of etcd"},
    "postgres": {"the poller of PostgreSQL"},
    "redis": {
        "the connection to Redis",
        "the time limit of operations on Redis",
        "the follower of Redis",
        "the end of leases on Redis",
    },
    "consul": {"ending leases"},  # As on every engine that is built on records.
}


def cancel(waiter: asyncio.Future[Any]) -> None:
    waiter.cancel()


def fail(waiter: asyncio.Future[Any]) -> None:
    waiter.set_exception(RuntimeError("a bug"))


def background_tasks() -> dict[str, Any]:
    runs = Background._run.__qualname__
    return {
        task.get_name(): task
        for task in asyncio.all_tasks()
        if getattr(task.get_coro(), "__qualname__", "") == runs
    }


async def put(store: Store, key: str) -> None:
    """Put an entry that ends with its lease. What was under way when a connection was lost is repeated."""
    while True:
        try:
            lease = await store.grant(store.guarantees.min_lease_s)
            await store.commit(Commit((Put(key, b"", lease),)))
        except Unavailable:
            await asyncio.sleep(0.01)
        else:
            return


async def see(watch: Watch, key: str, *, there: bool) -> None:
    """Return when the watch shows that the key is there, or is not."""
    while True:
        try:
            batch = await anext(watch)
        except Unavailable:
            continue  # It begins again.
        changes = {change.key: change.value is not None for change in batch.changes}
        if changes.get(key, False if batch.snapshot else None) is there:
            return


@pytest.mark.parametrize("fault", [cancel, fail])
@pytest.mark.parametrize("engine", TASKS)
async def test_an_engine_recovers_when_a_background_task_fails(
    engine: str, fault: Callable[[asyncio.Future[Any]], None], tmp_path: Path
) -> None:
    async with asyncio.timeout(300), STORES[engine](tmp_path) as stores, stores.store.watch("k/") as watch:
        assert (await anext(watch)).snapshot
        tasks = background_tasks()
        assert set(tasks) >= TASKS[engine]
        for name in TASKS[engine]:
            fault(tasks[name]._fut_waiter)
        for key in ("k/1", "k/2"):
            await put(stores.store, key)
            await see(watch, key, there=True)
            await see(watch, key, there=False)
        assert set(background_tasks()) >= TASKS[engine]
