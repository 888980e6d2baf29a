"""The writer gives other processes their turn, and never waits for long or often in vain."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

from coterie._core.engines.sqlite.batch import Applied
from coterie._core.engines.sqlite.commit_delay import CommitDelay
from coterie._core.engines.sqlite.config import SqliteConfig
from coterie._core.engines.sqlite.operations import DoCommit, Result
from coterie._core.engines.sqlite.schema import prepare
from coterie._core.engines.sqlite.sessions import decode_results
from coterie._core.engines.sqlite.writer import Writer
from coterie._core.ports.store import Commit, Put
from coterie._core.system import SystemClock

OTHER = "another process"


def waits_in_vain(delay: CommitDelay, answers: int) -> int:
    """Answer somebody who never comes back; return how often was waited."""
    waits = 0
    for _ in range(answers):
        delay.answered({OTHER})
        if delay.expected:
            waits += 1
            delay.time_out()
    return waits


def test_an_answered_session_is_expected_until_it_submits_again() -> None:
    delay = CommitDelay()
    delay.answered({"a", "b"})
    assert delay.expected == {"a", "b"}
    delay.submitted("a")
    delay.submitted("never answered")
    assert delay.expected == {"b"}


def test_a_session_that_does_not_submit_again_is_awaited_less_and_less() -> None:
    delay = CommitDelay()
    assert waits_in_vain(delay, 1000) <= 7 + 1000 / 64


def test_a_session_that_submits_promptly_again_is_awaited_again() -> None:
    delay = CommitDelay()
    waits_in_vain(delay, 1000)
    for _ in range(1000):
        delay.answered({OTHER})
        delay.submitted(OTHER)
    for _ in range(10):
        delay.answered({OTHER})
        assert delay.expected == {OTHER}
        delay.submitted(OTHER)
    assert waits_in_vain(delay, 2) == 1
    delay.answered({OTHER})
    assert delay.expected == {OTHER}, "one lapse costs one turn"


def test_a_closed_session_is_discarded() -> None:
    delay = CommitDelay()
    waits_in_vain(delay, 5)
    delay.answered({"a"})
    for session in ("a", OTHER):
        delay.forget(session)
    assert (delay.expected, delay._skips, delay._backoff) == (set(), {}, {})


class Told:
    """Takes the results of a writer, by tag."""

    def __init__(self) -> None:
        self.results: dict[str, asyncio.Future[Result]] = {}

    def expect(self, tag: str) -> asyncio.Future[Result]:
        future = self.results[tag] = asyncio.get_running_loop().create_future()
        return future

    def __call__(self, tag: str, result: Result) -> None:
        self.results[tag].set_result(result)


@asynccontextmanager
async def opened(tmp_path: Path, *, max_batch: int = 1024) -> AsyncIterator[Writer]:
    config = SqliteConfig(path=tmp_path / "delay.db", max_batch=max_batch)
    prepare(config)

    def ignore(_applied: Applied | None) -> None:
        """Nobody watches."""

    writer = Writer(config, SystemClock(), "this boot", on_written=ignore)
    try:
        yield writer
    finally:
        writer.close()


def ask(writer: Writer, told: Told, tag: str, *, number: int = 0) -> asyncio.Future[Result]:
    """Submit a put; with a number, for the other process."""
    future = told.expect(tag)
    operation = DoCommit(Commit((Put(tag, b"value"),)))
    writer.add((operation, told, tag, (OTHER, 0) if number else None))
    return future


async def test_a_process_that_submits_again_immediately_joins_the_next_transaction(tmp_path: Path) -> None:
    async with opened(tmp_path) as writer:
        told = Told()
        await asyncio.gather(ask(writer, told, "own 1"), ask(writer, told, "other 1", number=1))
        assert writer.batches == 1
        own = ask(writer, told, "own 2")
        await asyncio.sleep(0)  # Without a moment for the other, the transaction is cut here.
        await asyncio.sleep(0)
        await asyncio.gather(own, ask(writer, told, "other 2", number=2))
        assert writer.batches == 2


async def test_a_process_that_does_not_submit_again_delays_no_commit(tmp_path: Path) -> None:
    async with opened(tmp_path) as writer:
        told = Told()
        await asyncio.gather(ask(writer, told, "own 1"), ask(writer, told, "other 1", number=1))
        async with asyncio.timeout(300):
            assert [await ask(writer, told, f"own {turn}") for turn in range(2, 5)] == [3, 4, 5]


async def test_closing_the_writer_flushes_delayed_commits(tmp_path: Path) -> None:
    async with opened(tmp_path) as writer:
        told = Told()
        await asyncio.gather(ask(writer, told, "own 1"), ask(writer, told, "other 1", number=1))
        own = ask(writer, told, "own 2")
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        writer.close()
        assert own.result() == 3


async def test_results_for_another_process_are_stored_whichever_batch_they_are_in(tmp_path: Path) -> None:
    """Of those gathered, the other's stand behind what one transaction takes, then alone."""
    async with opened(tmp_path, max_batch=2) as writer:
        told = Told()
        own = [ask(writer, told, f"own {n}") for n in range(3)]
        other: list[Result] = []
        for number in (1, 2):
            put = DoCommit(Commit((Put(f"other {number}", b"value"),)))
            writer.add((put, lambda _number, result: other.append(result), number, (OTHER, 0)))
        assert await asyncio.gather(*own) == [1, 2, 3]
        writer.close()
        assert (other, writer.batches) == ([4, 5], 3)
    with closing(sqlite3.connect(tmp_path / "delay.db")) as connection:
        [(session, blob)] = connection.execute("SELECT id, outcomes FROM sessions")
    assert (session, decode_results(blob)) == (OTHER, {1: 4, 2: 5})
