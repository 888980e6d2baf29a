"""A coroutine started by `EagerStarter` behaves as in a task of its own, from its first step on."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from contextvars import ContextVar
from typing import Any

import pytest

from coterie.peers.tcp.eager import EagerStarter

Start = Callable[[Coroutine[Any, Any, Any]], Any]
VARIABLE: ContextVar[str] = ContextVar("variable", default="outside")

# tests/pythons runs this file on every version.
ways = ["by hand", "eagerly"] if sys.version_info >= (3, 12) else ["by hand"]


@pytest.fixture(params=ways)
async def start(request: pytest.FixtureRequest) -> AsyncIterator[Start]:
    """Start as a transport's callback does: outside of any task."""
    loop = asyncio.get_running_loop()
    steps = EagerStarter(loop)
    yield steps.start_by_hand if request.param == "by hand" else steps.start_eagerly
    await steps.close()


async def called_back(function: Callable[[], Any]) -> Any:
    """Return what `function` returns when the loop calls it, outside of any task."""
    loop = asyncio.get_running_loop()
    future = loop.create_future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # handed on
            future.set_exception(error)

    loop.call_soon(run)
    return await future


async def test_an_eager_coroutine_that_never_suspends_returns_immediately(start: Start) -> None:
    async def work() -> str:
        return "done"

    assert await called_back(lambda: start(work())) == "done"


async def test_an_eager_coroutine_that_never_suspends_raises_immediately(start: Start) -> None:
    async def work() -> None:
        raise LookupError("no")

    with pytest.raises(LookupError):
        await called_back(lambda: start(work()))


async def test_an_eager_coroutine_that_suspends_becomes_a_task(start: Start) -> None:
    gate = asyncio.Event()
    steps: list[str] = []

    async def work() -> str:
        steps.append("first")
        await gate.wait()
        steps.append("second")
        await asyncio.sleep(0)
        return "done"

    task = await called_back(lambda: start(work()))
    assert isinstance(task, asyncio.Task)
    assert steps == ["first"]
    gate.set()
    assert await task == "done"


async def test_an_error_after_the_first_suspension_is_raised_by_the_task(start: Start) -> None:
    async def work() -> None:
        await asyncio.sleep(0)
        raise LookupError("no")

    task = await called_back(lambda: start(work()))
    with pytest.raises(LookupError):
        await task


async def test_the_current_task_is_the_same_in_every_step(start: Start) -> None:
    async def work() -> list[asyncio.Task[Any] | None]:
        seen = [asyncio.current_task()]
        await asyncio.sleep(0)
        seen.append(asyncio.current_task())
        return seen

    task = await called_back(lambda: start(work()))
    assert await task == [task, task]


async def test_no_task_is_current_after_an_eager_start(start: Start) -> None:
    async def work() -> None:
        pass

    async def waits() -> None:
        await asyncio.sleep(0)

    def both() -> Any:
        start(work())
        start(waits())
        with pytest.raises(LookupError):
            start(fails())
        return asyncio.current_task()

    async def fails() -> None:
        raise LookupError

    assert await called_back(both) is None


async def test_an_eager_start_within_a_task_restores_the_current_task(start: Start) -> None:
    async def inner() -> asyncio.Task[Any] | None:
        return asyncio.current_task()

    async def outer() -> tuple[Any, Any, Any]:
        before = asyncio.current_task()
        other = start(inner())
        return before, other, asyncio.current_task()

    before, other, after = await called_back(lambda: start(outer()))
    assert before is after
    assert other is not before
    mine = asyncio.current_task()
    assert start(inner()) is not mine
    assert asyncio.current_task() is mine


async def test_each_eager_coroutine_has_its_own_context(start: Start) -> None:
    async def work(name: str, wait: bool) -> str:
        assert VARIABLE.get() == "outside"
        VARIABLE.set(name)
        if wait:
            await asyncio.sleep(0)
        return VARIABLE.get()

    def several() -> list[Any]:
        return [start(work("a", False)), start(work("b", True)), start(work("c", False)), VARIABLE.get()]

    a, b, c, outside = await called_back(several)
    assert (a, await b, c, outside) == ("a", "b", "c", "outside")


async def test_a_timeout_entered_before_the_first_suspension_fires(start: Start) -> None:
    async def work() -> str:
        try:
            async with asyncio.timeout(0.01):
                await asyncio.Event().wait()
        except TimeoutError:
            return "timeout"
        return "no timeout"

    assert await (await called_back(lambda: start(work()))) == "timeout"


async def test_a_zero_timeout_fires_in_an_eager_coroutine(start: Start) -> None:
    async def work() -> str:
        try:
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        except TimeoutError:
            return "timeout"
        return "no timeout"

    assert await (await called_back(lambda: start(work()))) == "timeout"


async def test_a_task_group_entered_before_the_first_suspension_works(start: Start) -> None:
    async def child(value: int) -> int:
        await asyncio.sleep(0)
        return value

    async def failing() -> None:
        raise LookupError

    async def work(fail: bool) -> int:
        async with asyncio.TaskGroup() as group:
            children = [group.create_task(child(n)) for n in range(3)]
            if fail:
                group.create_task(failing())
        return sum(task.result() for task in children)

    good, bad = await called_back(lambda: [start(work(False)), start(work(True))])
    assert await good == 3
    with pytest.raises(ExceptionGroup) as caught:
        await bad
    assert caught.group_contains(LookupError) if hasattr(caught, "group_contains") else True


async def test_cancelled_before_its_task_had_a_step(start: Start) -> None:
    seen: list[str] = []

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            seen.append("cancelled")
            raise

    def start_and_cancel() -> Any:
        task = start(work())
        assert task.cancel()
        return task

    task = await called_back(start_and_cancel)
    with pytest.raises(asyncio.CancelledError):
        await task
    assert seen == ["cancelled"]


async def test_an_eager_coroutine_can_be_cancelled_when_it_uses_the_spare_task(start: Start) -> None:
    async def nothing() -> None:
        pass

    await called_back(lambda: start(nothing()))
    await asyncio.sleep(0)
    await test_cancelled_before_its_task_had_a_step(start)


async def test_a_cancelled_eager_coroutine_may_clean_up_and_continue(start: Start) -> None:
    async def work() -> str:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await asyncio.sleep(0)
            return "cleaned up"
        return ""

    task = await called_back(lambda: start(work()))
    await asyncio.sleep(0)
    task.cancel()
    assert await task == "cleaned up"


async def test_cancelling_an_eager_coroutine_cancels_the_task_that_it_awaits(start: Start) -> None:
    inner_ended = asyncio.Event()

    async def inner() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            inner_ended.set()

    async def work() -> None:
        await asyncio.create_task(inner())

    def start_and_cancel_soon() -> Any:
        task = start(work())
        asyncio.get_running_loop().call_soon(task.cancel)
        return task

    task = await called_back(start_and_cancel_soon)
    with pytest.raises(asyncio.CancelledError):
        await task
    await asyncio.sleep(0)
    assert inner_ended.is_set()


async def test_several_eager_coroutines_may_await_one_future(start: Start) -> None:
    future = asyncio.get_running_loop().create_future()

    async def work() -> Any:
        return await future

    tasks = await called_back(lambda: [start(work()) for _ in range(3)])
    future.set_result("shared")
    assert await asyncio.gather(*tasks) == ["shared"] * 3


async def test_a_future_that_completes_before_the_task_starts_delivers_its_result(start: Start) -> None:
    async def work(future: asyncio.Future[str]) -> str:
        return await future

    def start_and_answer() -> Any:
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        task = start(work(future))
        future.set_result("early")
        return task

    assert await (await called_back(start_and_answer)) == "early"


async def test_a_coroutine_that_cancels_itself_does_not_cancel_the_next(start: Start) -> None:
    async def cancels_itself() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()

    async def waits() -> str:
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return "done"

    def both() -> Any:
        with pytest.raises(asyncio.CancelledError):
            start(cancels_itself())
        return start(waits())

    assert await (await called_back(both)) == "done"
    await asyncio.sleep(0)


async def test_a_coroutine_that_cancels_itself_and_suspends_is_cancelled(start: Start) -> None:
    async def work() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(10)

    with pytest.raises(asyncio.CancelledError):
        await (await called_back(lambda: start(work())))


async def test_an_awaitable_that_yields_a_non_future_raises_runtime_error(start: Start) -> None:
    class Odd:
        def __await__(self) -> Any:
            yield 42

    async def work() -> None:
        await Odd()

    with pytest.raises(RuntimeError, match="42"):
        await (await called_back(lambda: start(work())))


async def test_the_spare_task_is_used_again() -> None:
    steps = EagerStarter(asyncio.get_running_loop())
    tasks: list[asyncio.Task[Any] | None] = []

    async def work() -> None:
        tasks.append(asyncio.current_task())

    def many() -> None:
        for _ in range(10):
            steps.start_by_hand(work())

    await called_back(many)
    await asyncio.sleep(0)
    await called_back(many)
    assert len(set(tasks)) == 1
    await steps.close()
    assert tasks[0] is not None
    assert tasks[0].cancelled()
