"""What an operator may do to the file, its folder and its process while others use it."""

import asyncio
import logging
import os
import shutil
import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlite_sample import blocked, opened, put, until, writer_of

from coterie._core.engines.sqlite import space
from coterie._core.engines.sqlite.config import SqliteConfig
from coterie._core.engines.sqlite.schema import prepare
from coterie._core.ports.store import Commit, Put
from coterie.errors import Outcome, Unavailable


async def test_a_process_with_a_blocked_event_loop_writes_for_the_others(tmp_path: Path) -> None:
    versions: list[int] = []

    async def write() -> None:
        async with opened(tmp_path / "a.db") as follower:
            assert follower.statistics()["role"] == "follower"
            versions.append(await put(follower, "key"))

    async with opened(tmp_path / "a.db") as leader:
        assert leader.statistics()["role"] == "writer"
        other = threading.Thread(target=lambda: asyncio.run(write()))
        other.start()
        other.join()  # Nothing else runs on this loop meanwhile.
    assert versions == [1]


async def test_a_process_alone_with_a_quick_disk_writes_without_another_thread(tmp_path: Path) -> None:
    async with opened(tmp_path / "a.db") as engine:
        await put(engine, "key")
        writer_of(engine).last_s = 0.0
        busy = threading.Event()
        assert engine.member._writer is not None
        engine.member._writer._thread_loop.call_soon_threadsafe(busy.wait)
        try:
            assert await put(engine, "key") == 2
        finally:
            busy.set()


async def test_a_process_that_joins_during_a_transaction_misses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    watching, seen = threading.Event(), threading.Event()

    async def watch() -> None:
        async with opened(tmp_path / "a.db") as follower, follower.store.watch("late") as changes:
            assert (await anext(changes)).changes == ()
            watching.set()
            while not (await anext(changes)).changes:
                pass
            seen.set()

    async with opened(tmp_path / "a.db") as leader:
        await put(leader, "key")
        writer = writer_of(leader)
        writer.last_s = 0.0
        transact = writer.transact

        def transact_late(*arguments: Any, **options: Any) -> Any:
            if not watching.is_set():
                other.start()
                watching.wait()
            return transact(*arguments, **options)

        monkeypatch.setattr(writer, "transact", transact_late)
        other = threading.Thread(target=lambda: asyncio.run(watch()), daemon=True)
        await put(leader, "late")
        assert await asyncio.to_thread(seen.wait, 30)
        await asyncio.to_thread(other.join)


async def test_the_event_loop_does_not_wait_for_another_program_that_writes(tmp_path: Path) -> None:
    async with opened(tmp_path / "a.db") as engine:
        await put(engine, "key")
        writer_of(engine).last_s = 0.0
        with blocked(tmp_path / "a.db"):
            writing = put(engine, "key")
            await asyncio.sleep(0.01)
            assert not writing.done()
        assert await writing == 2


async def test_no_other_user_can_read_anything(tmp_path: Path) -> None:
    path = tmp_path / "new" / "folder" / "a.db"
    before = os.umask(0)
    try:
        async with opened(path) as engine:
            await put(engine, "key")
            for made in (path.parent.parent, path.parent, *path.parent.iterdir()):
                assert not made.stat().st_mode & 0o077, made
        path.chmod(0o644)  # As older versions left it.
        async with opened(path):
            assert not path.stat().st_mode & 0o077
    finally:
        os.umask(before)


def remove_folder(path: Path) -> None:
    shutil.rmtree(path.parent)


def replace(path: Path) -> None:
    shutil.copy(path, path.with_name("copy"))
    path.with_name("copy").replace(path)


def remove_log(path: Path) -> None:
    path.with_name(path.name + "-wal").unlink()


def copy_over(path: Path) -> None:
    """Restore the state of a moment ago in place, as `cp backup.db a.db` does."""
    shutil.copy(path.with_name("backup"), path)


def copy_other_over(path: Path) -> None:
    prepare(SqliteConfig(path=path.with_name("other")))
    shutil.copy(path.with_name("other"), path)


def copy_text_over(path: Path) -> None:
    path.write_text("no database" * 1000)


@pytest.mark.parametrize(
    "harm", [remove_folder, replace, remove_log, copy_over, copy_other_over, copy_text_over]
)
async def test_a_file_that_was_removed_or_replaced_is_noticed(
    tmp_path: Path, harm: Callable[[Path], None]
) -> None:
    path = tmp_path / "data" / "a.db"
    async with opened(path) as leader, opened(path) as follower:
        await put(leader, "key")
        with (
            closing(sqlite3.connect(path)) as source,
            closing(sqlite3.connect(path.with_name("backup"))) as copy,
        ):
            source.backup(copy)
        harm(path)
        for engine in (leader, follower):
            await asyncio.sleep(0.11)  # Reads look at the file ten times a second.
            for use in (engine.store.get("key"), put(engine, "key")):
                with pytest.raises(Unavailable, match="removed or replaced") as refused:
                    await use
                assert refused.value.outcome is Outcome.NOT_APPLIED


async def test_a_checkpoint_by_another_program_is_not_mistaken_for_a_replaced_file(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as leader, opened(path) as follower:
        for _ in range(3):
            await put(leader, "key")
            before = path.stat().st_ctime_ns
            with closing(sqlite3.connect(path)) as other:
                other.execute("PRAGMA wal_checkpoint").fetchall()
            assert path.stat().st_ctime_ns > before
            await asyncio.sleep(0.11)  # Reads look at the file ten times a second.
            assert await follower.store.get("key")


async def test_a_restored_database_is_noticed(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as engine:
        await put(engine, "key", b"old")
        with closing(sqlite3.connect(path)) as source, closing(sqlite3.connect(tmp_path / "copy")) as copy:
            source.backup(copy)
            await put(engine, "key", b"new")
            copy.backup(source)
        for _ in range(2):
            with pytest.raises(Unavailable, match="older state"):
                await put(engine, "other")


async def test_only_a_database_that_is_gone_is_worth_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "coterie.sqlite")
    path = tmp_path / "a.db"

    async def logged() -> list[tuple[str, str]]:
        caplog.clear()
        async with opened(path) as engine:
            await put(engine, "key")
        return [(record.levelname, record.message) for record in caplog.records]

    assert await logged() == [("INFO", f"created the database {path}")]
    assert await logged() == []
    path.unlink()
    assert await logged() == [
        ("WARNING", f"the database {path} was deleted, so a new, empty one was created")
    ]


@pytest.mark.ci
async def test_disk_space_is_reclaimed_after_deletions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space, "_PAUSE_S", 0.01)
    async with opened(tmp_path / "a.db") as engine:
        keys = [f"{number:03}" for number in range(200)]
        for some in (keys[:100], keys[100:]):
            await engine.store.commit(Commit(tuple(Put(key, bytes(100_000)) for key in some)))
        for some in (keys[:100], keys[100:]):
            await engine.store.commit(Commit((), tuple(some)))

        def is_small() -> bool:
            found = engine.statistics()
            return int(found["file_bytes"]) + int(found["wal_bytes"]) < 6_000_000

        await until(is_small)


async def test_other_tasks_run_during_a_scan_and_a_snapshot(tmp_path: Path) -> None:
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    async with opened(tmp_path / "a.db") as engine:
        await asyncio.gather(*(put(engine, f"{key:04}") for key in range(5000)))
        counting = asyncio.create_task(count())
        await asyncio.sleep(0)
        seen, after, turns = 0, "", 0
        while True:
            page = await engine.store.scan("", after=after, limit=1000)
            seen += len(page.entries)
            if not page.more:
                break
            after = page.entries[-1].key
        assert seen == 5000
        assert turns >= 4
        turns = 0
        _, batch = await engine.store.snapshot("")
        assert [change.key for change in batch.changes] == [f"{key:04}" for key in range(5000)]
        assert turns >= 4
        counting.cancel()


@pytest.mark.parametrize("statement", ["ANALYZE", "CREATE TABLE _litestream_seq (id, seq)"])
async def test_a_table_that_another_program_adds_is_no_replacement(tmp_path: Path, statement: str) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as engine:
        for change in "SELECT 1", statement, statement.replace("_seq", "_lock"):
            await put(engine, "key")
            with closing(sqlite3.connect(path, isolation_level=None)) as other:
                other.execute(change)
                other.execute("PRAGMA wal_checkpoint(FULL)")
        await put(engine, "key")
