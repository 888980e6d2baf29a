"""Background tasks run again when they fail, whatever the failure, and end when they are stopped."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from virtual import virtual

from coterie._core.concurrency.background import Background, backoff_s, cancel_and_wait, wait_at_most
from coterie.errors import Unavailable


@pytest.fixture
async def background() -> AsyncIterator[Background]:
    background = Background(lambda: 0.0)
    yield background
    await background.stop()


async def fail(error: BaseException) -> None:
    raise error


async def await_a_cancelled_task() -> None:
    other = asyncio.create_task(asyncio.sleep(60))
    asyncio.get_running_loop().call_soon(other.cancel)
    await other


@pytest.mark.parametrize(
    ("failing", "level"),
    [
        (lambda: fail(Unavailable("cut off")), logging.WARNING),
        (lambda: fail(RuntimeError("a bug")), logging.ERROR),
        (await_a_cancelled_task, logging.ERROR),
    ],
    ids=["unavailable", "bug", "stray cancellation"],
)
async def test_a_task_that_fails_is_logged_and_runs_again(
    failing: Callable[[], Awaitable[None]],
    level: int,
    background: Background,
    caplog: pytest.LogCaptureFixture,
) -> None:
    runs = 0

    async def work() -> None:
        nonlocal runs
        runs += 1
        if runs < 3:
            await failing()

    await background.run("the sweeper", work)
    assert runs == 3
    assert [record.levelno for record in caplog.records] == [level, level]
    assert caplog.text.count("the sweeper failed and will be retried in") == 2


@virtual
async def test_a_repeated_task_waits_first_outlives_a_failure_and_ends_when_stopped() -> None:
    background, runs = Background(lambda: 0.0), 0

    async def work() -> None:
        nonlocal runs
        runs += 1
        if runs == 2:
            raise Unavailable("cut off")

    background.every("the sweeper", 60, work)
    await asyncio.sleep(30)
    assert runs == 0
    await asyncio.sleep(180)
    assert runs == 3
    await background.stop()
    await asyncio.sleep(180)
    assert runs == 3


async def test_stopping_cancels_and_awaits_background_tasks(background: Background) -> None:
    ended: list[str] = []

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append("work")

    running = background.run("the sweeper", work)
    await asyncio.sleep(0)
    await background.stop()
    assert running.cancelled()
    assert ended == ["work"]
    await background.stop()


async def test_a_task_that_is_cancelled_while_it_waits_to_run_again_ends(background: Background) -> None:
    failed = asyncio.Event()

    async def work() -> None:
        failed.set()
        raise Unavailable("cut off")

    running = background.run("the sweeper", work)
    await failed.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_start_returns_when_the_task_is_ready_or_raises_its_startup_error(
    background: Background,
) -> None:
    runs = 0

    async def work(ready: Callable[[], None]) -> None:
        nonlocal runs
        runs += 1
        if runs == 1:
            raise Unavailable("cut off")
        ready()
        if runs == 2:
            raise Unavailable("cut off again")
        again.set()

    again = asyncio.Event()
    with pytest.raises(Unavailable, match=r"^cut off$"):
        await background.start("the view", work)
    await background.start("the view", work)
    await again.wait()
    assert runs == 3


def test_the_backoff_doubles_and_is_bounded_however_long_an_outage_lasts() -> None:
    pauses = [backoff_s(failures, first_s=0.05, longest_s=10.0) for failures in (0, 1, 2, 7, 8, 5000)]
    assert pauses == [0.05, 0.1, 0.2, 6.4, 10.0, 10.0]


async def test_waiting_for_an_event_ends_when_it_is_set_or_times_out() -> None:
    event = asyncio.Event()
    await wait_at_most(event, 0.001)
    assert not event.is_set()
    asyncio.get_running_loop().call_soon(event.set)
    await wait_at_most(event, 3600)


async def test_errors_of_cancelled_tasks_are_dropped() -> None:
    tasks = [asyncio.create_task(fail(RuntimeError("a bug"))), asyncio.create_task(asyncio.sleep(60))]
    await asyncio.sleep(0)
    await cancel_and_wait(tasks)
    assert all(task.done() for task in tasks)
    await cancel_and_wait([])
