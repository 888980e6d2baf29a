"""The file itself: damaged, foreign, newer, half made, full."""

import asyncio
import os
import shutil
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from sqlite_sample import configure_writer, opened, put

from coterie import App
from coterie._core.engines.sqlite.config import SqliteConfig
from coterie._core.engines.sqlite.schema import OpenFile, connect, prepare
from coterie._ops.doctor.doctor import doctor
from coterie.errors import CorruptData, CoterieError, InvalidConfiguration, Outcome, Unavailable
from coterie.testing import Cluster

LATER = (2).to_bytes(4, "big")


@pytest.fixture
async def good(tmp_path: Path) -> bytes:
    """What a file of ours holds, closed in order."""
    async with opened(tmp_path / "good.db") as engine:
        await asyncio.gather(*(put(engine, f"key-{number}", bytes(200)) for number in range(100)))
    assert not (tmp_path / "good.db-wal").exists()
    return (tmp_path / "good.db").read_bytes()


@pytest.mark.parametrize(
    ("spoil", "error", "said"),
    [
        (lambda _: b"hello world\n" * 100, CorruptData, "not a SQLite database"),
        (lambda _: b"??", CorruptData, "not a SQLite database"),
        (lambda _: bytes(8192), CorruptData, "not a SQLite database"),
        (lambda good: good[:50], CorruptData, "is damaged"),
        (lambda good: good[:5000], CorruptData, "is damaged"),
        (lambda good: good[: len(good) // 2], CorruptData, "is damaged"),
        (lambda good: good[:100] + b"\xa5" * (len(good) - 100), CorruptData, "is damaged"),
        (lambda good: good[:4096] + b"\xa5" * (len(good) - 4096), CorruptData, "is damaged"),
        (lambda good: good[:60] + LATER + good[64:], CorruptData, "upgrade Coterie"),
        (lambda good: good[:68] + LATER + good[72:], InvalidConfiguration, "another program"),
        (lambda good: good[:68] + bytes(4) + good[72:], InvalidConfiguration, "another program"),
    ],
    ids=[
        "text",
        "bytes",
        "zeros",
        "header",
        "page",
        "half",
        "garbled",
        "pages",
        "newer",
        "foreign",
        "unmarked",
    ],
)
async def test_a_foreign_file_is_left_untouched(
    tmp_path: Path, good: bytes, spoil: Callable[[bytes], bytes], error: type[CoterieError], said: str
) -> None:
    path = tmp_path / "a.db"
    path.write_bytes(spoil(good))
    with pytest.raises(error, match=said) as caught:
        async with opened(path):
            pass
    assert str(path) in str(caught.value)
    assert caught.value.hint
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert path.read_bytes() == spoil(good)


@pytest.mark.parametrize(
    "spoil",
    [
        "DELETE FROM meta WHERE name = 'revision'",
        "INSERT INTO sessions VALUES ('x', 1e300, x'c1')",
        "DROP TABLE topics",
    ],
)
async def test_an_inconsistent_database_file_is_refused(tmp_path: Path, good: bytes, spoil: str) -> None:
    path = tmp_path / "good.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(spoil)
        connection.commit()
    with pytest.raises(CoterieError, match=r"good\.db"):
        async with opened(path):
            pass


async def test_corruption_found_later_fails_the_read_that_meets_it(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as engine:
        await asyncio.gather(*(put(engine, f"key-{number:04}", bytes(1000)) for number in range(2000)))
        await put(engine, "last")
    with path.open("r+b") as file:
        for place in range(64 * 4096, path.stat().st_size - 8 * 4096, 4096):
            file.seek(place)
            file.write(b"\xa5" * 4096)
    async with opened(path) as engine:
        with pytest.raises(CorruptData, match="restore it from a backup"):
            await engine.store.scan("", limit=10_000)
        with pytest.raises(CorruptData):
            await anext(engine.store.watch(""))
        with pytest.raises(CorruptData):
            await put(engine, "last")
        await engine.log.create("t", 1)  # The node lives on, with what can be read.
        assert await engine.log.topics() == {"t": 1}


async def test_an_empty_file_is_treated_as_a_new_database(tmp_path: Path) -> None:
    (tmp_path / "a.db").touch()
    async with opened(tmp_path / "a.db") as engine:
        assert await put(engine, "key") == 1


@pytest.mark.parametrize("statements", [1, 2], ids=["before", "after"])
async def test_a_database_opens_after_a_crash_during_its_creation(tmp_path: Path, statements: int) -> None:
    """What SIGKILL leaves right before or after the tables are committed: nothing has left the log yet."""
    prepare(SqliteConfig(path=tmp_path / "other.db"))
    with closing(sqlite3.connect(tmp_path / "other.db")) as other:
        tables = [row[0] for row in other.execute("SELECT sql FROM sqlite_master WHERE sql IS NOT NULL")]
        meta = list(other.execute("SELECT * FROM meta"))
        application, version = (other.execute(f"PRAGMA {name}").fetchone()[0] for name in MARKS)
    with closing(sqlite3.connect(tmp_path / "made.db", isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        if statements == 2:
            connection.execute("BEGIN")
            for statement in tables:
                connection.execute(statement)
            connection.executemany("INSERT INTO meta VALUES (?, ?)", meta)
            connection.execute(f"PRAGMA application_id = {application}")
            connection.execute(f"PRAGMA user_version = {version}")
            connection.execute("COMMIT")
        for suffix in ("", "-wal", "-shm"):  # The connection has not closed: this is what a crash leaves.
            if (tmp_path / f"made.db{suffix}").exists():
                shutil.copy(tmp_path / f"made.db{suffix}", tmp_path / f"left.db{suffix}")
    async with opened(tmp_path / "left.db") as engine:
        assert await put(engine, "key") == 1


MARKS = ("application_id", "user_version")


@pytest.mark.skipif(sys.platform != "linux", reason="the kernel does not say who holds which lock")
def test_inspecting_the_database_file_keeps_its_posix_locks(tmp_path: Path) -> None:
    config = SqliteConfig(path=tmp_path / "a.db")

    def locks() -> list[list[str]]:
        mine = f":{config.path.stat().st_ino}"
        fields = [line.split() for line in Path("/proc/locks").read_text().splitlines()]
        return [f[1:4] for f in fields if f[4] == str(os.getpid()) and f[5].endswith(mine)]

    prepare(config)
    assert locks() == []
    with closing(connect(config, writer=False)) as reader:
        reader.execute("SELECT * FROM kv").fetchall()
        held = locks()
        assert held
        prepare(config)
        assert locks() == held


async def test_a_full_database_keeps_acknowledged_writes(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as leader, opened(path) as follower:
        await configure_writer(leader, "max_page_count = 60")
        done: list[str] = []
        failures: list[Unavailable] = []
        for number in range(120):
            key = f"key-{number}"
            try:
                await put((leader, follower)[number % 2], key, bytes(3000))
            except Unavailable as error:
                failures.append(error)
            else:
                done.append(key)
        assert len(failures) > 10
        assert "is full" in str(failures[0])
        assert {error.outcome for error in failures} == {Outcome.NOT_APPLIED}
        before = (await leader.store.scan("")).revision
        assert before == len(done)
        await follower.log.create("t", 1)  # Small enough.
        await configure_writer(leader, "max_page_count = 10000")
        assert await put(follower, "after", bytes(3000)) == before + 1
        assert {entry.key for entry in (await follower.store.scan("key-")).entries} == set(done)


async def test_the_doctor_finds_a_full_file_that_still_takes_small_writes(tmp_path: Path) -> None:
    """No call fails: a task waits, and tries again."""
    app, tried = App("a"), asyncio.Event()
    files = app.map("files", bytes)

    @app.task
    async def store(name: str) -> None:
        try:
            await files.put(name, os.urandom(500_000))
        finally:
            tried.set()

    async with Cluster(app, nodes=1, engine=f"sqlite:///{tmp_path}/a.db", lease_s=60) as cluster:
        runtime = cluster.nodes[0].runtime
        (engine,) = runtime.ports.engines
        await configure_writer(engine, "max_page_count = 60")
        await store.start("film")
        await tried.wait()
        findings = (await doctor(runtime)).findings
        assert [(each.check, "no disk space" in each.summary) for each in findings] == [("engine_full", True)]
        await configure_writer(engine, "max_page_count = 10000")
        await cluster.run_until_idle()
        assert len(await files.get("film", b"")) == 500_000


async def test_a_checkpoint_in_progress_is_not_mistaken_for_a_replaced_file(
    good: bytes, tmp_path: Path
) -> None:
    path = tmp_path / "good.db"
    (tmp_path / "good.db-wal").touch()
    file, before = OpenFile(path), path.stat().st_ctime_ns
    pages = int.from_bytes(good[28:32]) + 100  # A checkpoint writes the header first, and new pages last.
    while path.stat().st_ctime_ns == before:
        path.write_bytes(good[:28] + pages.to_bytes(4) + good[32:])
    file.check()
