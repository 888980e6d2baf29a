"""Processes find the writer, whoever that is and whatever happens to its files."""

import asyncio
import os
import socket
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest
from requirements import not_tested

from coterie._core.engines.sqlite.engine import SqliteEngine, open_engine
from coterie._core.engines.sqlite.follower import Follower
from coterie._core.engines.sqlite.lock import WriterLock
from coterie._core.ports.store import Check, Commit, Put
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import Conflict


async def opened(path: Path) -> SqliteEngine:
    engine = await open_engine(f"sqlite:///{path}", clock=SystemClock(), entropy=SystemEntropy())
    assert isinstance(engine, SqliteEngine)
    return engine


async def test_a_watch_that_starts_while_the_writer_closes_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, other = await opened(tmp_path / "a.db"), await opened(tmp_path / "a.db")
    assert other.statistics()["role"] == "follower"
    closing = asyncio.create_task(writer.close())
    follower = other.member._follower
    assert follower is not None
    while follower.open:
        await asyncio.sleep(0)
    assert other.member._follower is follower, "the engine has not noticed yet"
    asked, subscribe = count(), Follower.subscribe

    async def counted(self: Follower, prefixes: tuple[str, ...]) -> None:
        if next(asked) < 1000:
            await subscribe(self, prefixes)

    monkeypatch.setattr(Follower, "subscribe", counted)
    watch = other.store.watch("k")
    snapshot = await anext(watch)
    assert snapshot.changes == ()
    await other.store.commit(Commit((Put("k", b"new"),)))
    assert [change.value for change in (await anext(watch)).changes] == [b"new"]
    await watch.aclose()
    assert next(asked) < 1000, "it asks without end, and lets nobody else run"
    await closing
    await other.close()


async def count_up(engine: SqliteEngine, times: int) -> None:
    while times:
        entry = await engine.store.get("count")
        value, version = (0, 0) if entry is None else (int(entry.value), entry.version)
        try:
            await engine.store.commit(
                Commit((Put("count", b"%d" % (value + 1)),), (), (Check("count", version),))
            )
            times -= 1
        except Conflict:
            pass


@pytest.mark.parametrize("removed", ["a.db-writer", "a.db-writer.sock"])
async def test_deleting_the_lock_file_or_socket_loses_no_write(tmp_path: Path, removed: str) -> None:
    engines = [await opened(tmp_path / "a.db"), await opened(tmp_path / "a.db")]
    (tmp_path / removed).unlink()
    engines.append(await opened(tmp_path / "a.db"))
    await asyncio.gather(*(count_up(engine, 50) for engine in engines))
    entry = await engines[0].store.get("count")
    assert entry is not None
    assert entry.value == b"150"
    async with asyncio.timeout(300):
        while [engine.statistics()["role"] for engine in engines].count("writer") != 1:
            await asyncio.sleep(0.01)
    for engine in engines:
        await engine.close()


@pytest.mark.parametrize("name", ["a.db", "long-" * 30 + "/a.db", "図" * 61], ids=["short", "folder", "name"])
async def test_a_writer_starts_and_cleans_up_while_the_program_opens_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    bind = WriterLock.listening_socket

    def bind_and_reuse_descriptors(lock: WriterLock) -> socket.socket:
        bound = bind(lock)
        for _ in range(8):
            files.enter_context(Path(__file__).open("rb"))  # noqa: SIM115 - the stack closes it
        return bound

    monkeypatch.setattr(WriterLock, "listening_socket", bind_and_reuse_descriptors)
    with ExitStack() as files:
        writer = await opened(tmp_path / name)
        follower = await opened(tmp_path / name)
        await count_up(follower, 1)
        await follower.close()
        assert (tmp_path / f"{name}-writer.sock").exists()
        await writer.close()
    assert not list(tmp_path.rglob("*.sock"))


@pytest.mark.ci
async def test_a_writer_that_is_root_does_not_lock_out_the_owner(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        not_tested("only root can give files to another user")
    await (await opened(tmp_path / "a.db")).close()
    os.chown(tmp_path / "a.db", 12345, 12345)
    engine = await opened(tmp_path / "a.db")
    owners = [(tmp_path / name).stat().st_uid for name in ("a.db-writer", "a.db-writer.sock")]
    await engine.close()
    assert owners == [12345, 12345]
