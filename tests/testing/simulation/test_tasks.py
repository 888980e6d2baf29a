"""However a task is made, it belongs to the process that made it."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from coterie.testing.simulation import World, run

pytestmark = pytest.mark.ci

Start = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]


def by_the_class(work: Coroutine[Any, Any, None], **options: Any) -> asyncio.Task[None]:
    return asyncio.Task(work, loop=asyncio.get_running_loop(), **options)


def by_the_eager_factory(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    return asyncio.create_task(work)


WAYS: dict[str, Start] = {"create_task": asyncio.create_task, "Task": by_the_class}
WAYS |= {"eager Task": partial(by_the_class, eager_start=True), "eager factory": by_the_eager_factory}
WAYS["eager create_task"] = partial(asyncio.create_task, eager_start=True)


@pytest.mark.parametrize("start", WAYS.values(), ids=WAYS)
def test_a_task_is_cancelled_when_its_process_ends_and_frozen_when_it_is_killed(start: Start) -> None:
    cleaned: list[str] = []

    async def work(name: str) -> None:
        try:
            assert asyncio.current_task() in asyncio.all_tasks()
            await asyncio.sleep(100)
        finally:
            cleaned.append(name)

    async def program(name: str) -> None:
        task = start(work(name))
        assert isinstance(task, asyncio.Task)
        await asyncio.sleep(2)
        assert not task.done()

    async def main(world: World) -> None:
        await world.start("ends", program, "ends")
        killed = await world.start("killed", program, "killed")
        await asyncio.sleep(1)
        assert len(killed.tasks()) == 2
        world.kill("killed")
        await world.wait("ends")

    run(main)
    assert cleaned == ["ends"]
