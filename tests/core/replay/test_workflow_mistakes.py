"""Mistakes that could strand a run, end its node, or go unnoticed. Each one parks the run, and says why."""

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from virtual import on_cluster

from coterie import App, Retry, Workflow, gather, sleep, step
from coterie.errors import Parked, RemoteError

TEXT = "x" * 2_000_000
app = App("mistakes")
stock = app.map("stock", int)
once = Retry(attempts=1)


@app.error
class Refused(Exception):
    """An answer that may be large."""


async def double(number: int) -> int:
    return 2 * number


async def undo_nothing() -> None: ...


async def refuse(text: str) -> None:
    raise Refused(text)


async def leave() -> None:
    sys.exit("enough")


@app.workflow
async def other(number: int) -> int:
    return number


async def cancels_itself() -> None:
    raise asyncio.CancelledError


async def ends_the_process() -> None:
    sys.exit("enough")


async def raises_much() -> None:
    raise ValueError(TEXT)


async def uses_a_thread() -> None:
    with suppress(BaseException):
        await asyncio.to_thread(print)


async def opens_a_connection() -> None:
    await asyncio.open_connection("localhost", 1)


async def waits_for_nobody() -> None:
    await asyncio.Event().wait()


async def is_woken_by_its_step() -> None:
    ready = asyncio.Event()

    async def wake() -> None:
        ready.set()

    await asyncio.gather(ready.wait(), step(wake, key="it"))


async def spins() -> None:
    while True:
        await asyncio.sleep(0)


async def has_a_pivot_in_a_task() -> None:
    await asyncio.create_task(step(double, 1, pivot=True))


async def continues_in_a_task() -> None:
    await asyncio.create_task(other.continue_as_new(1))


async def hides_an_item_in_a_lambda() -> None:
    for number in range(3):
        with suppress(Exception):
            await step(lambda: double(number))  # noqa: B023


async def hides_an_item_in_a_closure() -> None:
    number = 1

    async def twice() -> int:
        return 2 * number

    await step(twice)


async def hides_an_item_in_an_object() -> None:
    await step("tea".upper)


async def hides_a_read() -> None:
    try:
        await stock.get("tea")
    except Exception:
        await sleep(0)


async def calls_with_too_little() -> None:
    await step(double)  # type: ignore[call-arg]


async def passes_a_result() -> None:
    await step(abs(-3))  # type: ignore[arg-type]


async def cannot_undo() -> None:
    await step(double, 1, undo=undo_nothing)  # type: ignore[arg-type]


async def becomes_another() -> None:
    await other.continue_as_new(1)


def declared(body: Callable[[], Awaitable[Any]]) -> Workflow[[], Any]:
    return app.workflow(name=body.__name__)(body)  # type: ignore[arg-type]


MISTAKES = {
    declared(cancels_itself): "raised CancelledError",
    declared(ends_the_process): "raised SystemExit: enough",
    declared(raises_much): "raised ValueError: xxx",
    declared(uses_a_thread): r"uses I/O or a thread \(run_in_executor\).* do it in a step",
    declared(opens_a_connection): r"uses I/O or a thread \(create_connection\)",
    declared(waits_for_nobody): "waits for something that is not a step, timer or signal",
    declared(is_woken_by_its_step): "woken from outside",
    declared(spins): "loops without waiting",
    declared(has_a_pivot_in_a_task): "cannot be a pivot inside",
    declared(continues_in_a_task): "continue_as_new belongs in the body itself",
    declared(hides_an_item_in_a_lambda): "is a lambda.* a key that names the item",
    declared(hides_an_item_in_a_closure): "'twice' is a closure.* a key that names the item",
    declared(hides_an_item_in_an_object): "'str.upper' is a bound method.* a key that names the item",
    declared(hides_a_read): "used StrongMap.* directly",
    declared(calls_with_too_little): "double does not take the arguments of the step: missing",
    declared(passes_a_result): "must be a function, got 3",
    declared(cannot_undo): "undo_nothing does not take the arguments of the step: too many",
    declared(becomes_another): "cannot continue as 'other'",
}


@pytest.mark.parametrize("workflow", MISTAKES, ids=lambda workflow: workflow.name)
@on_cluster(app)
async def test_a_programming_error_parks_the_run_immediately(
    workflow: Workflow[[], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._core.replay.event_loop._MAX_CALLBACKS", 1000)
    with pytest.raises(Parked, match=MISTAKES[workflow]) as caught:
        await workflow()
    assert len(caught.value.message) < 10_000


@app.workflow
async def refused(text: str) -> None:
    await step(refuse, text)


@app.workflow
async def left() -> None:
    await step(leave, retry=once)


@app.workflow
async def one_branch() -> int:
    branches = [step(double, 2)]
    return sum(await gather(*branches))  # type: ignore[call-overload]


@on_cluster(app)
async def test_a_step_error_reaches_the_body_even_if_it_is_huge_or_a_system_exit() -> None:
    with pytest.raises(Refused, match=r"^small$"):
        await refused("small")
    with pytest.raises(RemoteError, match="Refused: xxx"):
        await refused(TEXT)
    with pytest.raises(RemoteError, match="SystemExit: enough"):
        await left()
    assert await one_branch() == 4


@app.workflow
async def complains() -> int:
    logging.getLogger("shop").error("the courier is late")
    return await step(double, 2)


@on_cluster(app)
async def test_logging_an_error_in_a_body_is_allowed() -> None:
    assert await complains() == 4
