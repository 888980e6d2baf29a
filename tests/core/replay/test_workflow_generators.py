"""The cleanup of an async generator is not lost if the body leaves it early."""

import asyncio
import gc
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import nullcontext, suppress

import pytest
from virtual import FaultyCluster, virtual

from coterie import App, first, sleep, step
from coterie.errors import Cancelled

app = App("reports")


effects: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    effects.clear()


@app.error
class Enough(Exception): ...


async def do(what: str) -> None:
    effects.append(what)


async def undo(what: str) -> None:
    effects.append(f"undo {what}")


async def pages() -> AsyncGenerator[int]:
    try:
        yield 1
        yield 2
    finally:
        await step(do, "close")


async def read(how: str) -> None:
    async for _ in pages():
        await sleep(100)
        if how == "error":
            raise Enough
        if how == "break":
            break


@app.workflow
async def report(how: str, in_a_branch: bool) -> None:
    await step(do, "book", undo=undo)
    try:
        await (first(read(how), sleep(50 if how == "lose" else 500)) if in_a_branch else read(how))
    finally:
        await step(do, "leave")


@pytest.mark.parametrize(
    ("how", "in_a_branch"),
    [("lose", True), *((how, each) for how in ("break", "error", "cancel") for each in (False, True))],
)
@virtual
async def test_an_abandoned_generator_cleans_up_when_the_body_ends(how: str, in_a_branch: bool) -> None:
    error = {"error": Enough, "cancel": Cancelled}.get(how)
    async with FaultyCluster(app):
        run = await report.start(how, in_a_branch)
        if how == "cancel":
            await asyncio.sleep(50)
            await run.cancel()
        with pytest.raises(error) if error else nullcontext():
            await run.result()
    assert effects == ["book", "leave", "close", *(["undo book"] if error else [])]


async def numbered() -> AsyncIterator[str]:
    async for page in pages():
        yield f"page {page}"


@app.workflow
async def peek(again: bool) -> None:
    cycle: list[object] = [each := numbered()]
    cycle.append(cycle)
    await anext(each)
    if again:
        await peek.continue_as_new(again=False)


@pytest.mark.parametrize("again", [False, True])
@virtual
async def test_a_generator_that_is_never_dropped_is_closed_too(again: bool) -> None:
    async with FaultyCluster(app):
        await peek(again)
    assert effects == ["close"] * (1 + again)


async def despite_errors() -> AsyncIterator[None]:
    for name in "abcdef":
        with suppress(BaseException):
            yield await step(do, name)
    effects.append("without an end, this loop would have blocked the node")


@app.workflow
async def only_one() -> None:
    async for _ in despite_errors():
        break


@virtual
async def test_a_generator_that_swallows_its_close_is_never_resumed() -> None:
    async with FaultyCluster(app):
        await only_one()
    gc.collect()
    assert effects == ["a", "b"], "it has ignored that it was closed, and is never resumed"
