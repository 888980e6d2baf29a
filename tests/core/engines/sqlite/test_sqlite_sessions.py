"""An operation that is asked again is answered, not done again, for as long as its asker may ask."""

import asyncio
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import msgspec
import pytest
from sqlite_sample import ManualClock, dial_writer, opened, put

from coterie._core.codec.frames import PREFIX
from coterie._core.engines.sqlite import member as member_module
from coterie._core.engines.sqlite.connection import JoinSession, Results, Submit
from coterie._core.engines.sqlite.operations import Append, DoCommit, FailedOperation, Result
from coterie._core.ports.log import Record
from coterie._core.ports.store import ABSENT, Check, Commit, Put

CREATE = DoCommit(Commit((Put("once", b""),), checks=(Check("once", ABSENT),)))
APPEND = Append("t", 0, (Record(b""),))


class Asker:
    """A follower as the writer sees it: only its messages."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def join(cls, path: Path, session: str) -> Asker:
        self = cls(*await dial_writer(path))
        self.send(JoinSession(session))
        return self

    def send(self, message: object) -> None:
        frame = msgspec.msgpack.encode(message)
        self.writer.write(PREFIX.pack(len(frame)) + frame)

    async def answers(self, *numbers: int) -> dict[int, Result]:
        found: dict[int, Result] = {}
        async with asyncio.timeout(300):
            while not found.keys() >= set(numbers):
                (size,) = PREFIX.unpack(await self.reader.readexactly(4))
                frame = await self.reader.readexactly(size)
                if msgspec.msgpack.decode(frame)[0] == 3:
                    found.update(msgspec.msgpack.decode(frame, type=Results).results)
        return found

    async def leave(self) -> None:
        self.writer.close()
        with suppress(ConnectionError):
            await self.writer.wait_closed()


async def test_a_request_submitted_twice_is_applied_once(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as engine:
        await engine.log.create("t", 1)
        asker = await Asker.join(path, "s")
        for _ in range(3):
            asker.send(Submit(1, 0, CREATE))
            asker.send(Submit(2, 0, APPEND))
        first = await asker.answers(1, 2)
        assert first == {1: 1, 2: 0}
        asker.send(Submit(1, 0, CREATE))
        assert await asker.answers(1) == {1: 1}
        again = await Asker.join(path, "s")  # Its connection broke.
        again.send(Submit(2, 1, APPEND))
        again.send(Submit(3, 1, CREATE))
        answers = await again.answers(2, 3)
        assert answers[2] == 0
        assert isinstance(answers[3], FailedOperation)
        assert answers[3].code == "conflict"
        other = await Asker.join(path, "other")
        other.send(Submit(1, 0, APPEND))
        assert await other.answers(1) == {1: 1}
        for one in (asker, again, other):
            await one.leave()


async def test_requests_on_a_superseded_connection_are_ignored(tmp_path: Path) -> None:
    """What lay in it may have been sent again, heard and forgotten by the time that it is read."""
    path = tmp_path / "a.db"
    async with opened(path) as engine:
        await engine.log.create("t", 1)
        left = await Asker.join(path, "s")
        left.send(Submit(1, 0, APPEND))
        await left.answers(1)
        asker = await Asker.join(path, "s")
        asker.send(Submit(2, 1, APPEND))
        await asker.answers(2)
        with suppress(ConnectionError):
            left.send(Submit(1, 0, APPEND))
            async with asyncio.timeout(300):
                assert await left.reader.read() == b""
        asker.send(Submit(3, 2, APPEND))
        assert await asker.answers(3) == {3: 2}
        await left.leave()
        await asker.leave()


async def test_the_next_writer_knows_the_results_of_the_previous_writer(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as engine:
        await engine.log.create("t", 1)
        asker = await Asker.join(path, "s")
        for number in range(1, 5):
            asker.send(Submit(number, number - 1, APPEND))
        assert await asker.answers(1, 2, 3, 4) == {1: 0, 2: 1, 3: 2, 4: 3}
        asker.send(Submit(5, 2, CREATE))
        await asker.answers(5)
        await asker.leave()
    async with opened(path) as engine:
        asker = await Asker.join(path, "s")
        for number in (3, 4):
            asker.send(Submit(number, 2, APPEND))
        asker.send(Submit(5, 2, CREATE))
        assert await asker.answers(3, 4, 5) == {3: 2, 4: 3, 5: 1}
        assert (await engine.log.bounds("t", 0)).next == 4
        await asker.leave()


def stored(path: Path) -> dict[str, list[int]]:
    with closing(sqlite3.connect(path)) as connection:
        rows = list(connection.execute("SELECT id, outcomes FROM sessions"))
    return {id_: sorted(msgspec.msgpack.decode(blob, type=dict[int, Result])) for id_, blob in rows}


async def test_acknowledged_results_are_discarded(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as leader, opened(path) as follower:
        for number in range(50):
            await put(follower, f"{number}")
        assert list(stored(path).values()) == [[50]]
        await put(leader, "own")
        assert len(stored(path)) == 1, "the writer's own operations need no session"
        assert leader.member._writer is not None
        kept = [len(session.results) for session in leader.member._writer.leader.sessions.values()]
        assert kept == [1]


async def test_a_long_lived_writer_discards_the_sessions_of_departed_followers(tmp_path: Path) -> None:
    path, clock = tmp_path / "a.db", ManualClock(now=1000.0)
    async with opened(path, clock=clock):
        for _ in range(3):
            async with opened(path, clock=clock) as follower:
                await put(follower, "key")
            clock.now += 601.0
        assert len(stored(path)) == 1


async def test_sessions_are_discarded_after_their_timeout_or_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a.db"
    boot = "first"
    monkeypatch.setattr(member_module, "boot_id", lambda: boot)
    clock = ManualClock(now=1000.0)
    async with opened(path, clock=clock), opened(path, clock=clock) as follower:
        await put(follower, "key")
    clock.now += 599.0
    clock.wall += 1e6  # The wall clock jumped, which says nothing about the process.
    async with opened(path, clock=clock), opened(path, clock=clock) as follower:
        assert len(stored(path)) == 1
        await put(follower, "key")
        assert len(stored(path)) == 2
    clock.now += 2.0
    async with opened(path, clock=clock):
        assert len(stored(path)) == 1, "the first one has been silent for more than session_s"
    boot = "second"
    async with opened(path, clock=clock):
        assert stored(path) == {}
