"""The cleanup of an async generator is not lost if the body leaves it early."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field

import pytest
from virtual import FaultyCluster, virtual

from coterie import App, first, gather, sleep, step
from coterie.errors import Cancelled, Parked

app = App("reports")


@dataclass
class World:
    is_mended: bool = False
    effects: list[str] = field(default_factory=list)


world = World()


@pytest.fixture(autouse=True)
def _as_it_was_written() -> None:
    world.is_mended, world.effects = False, []


@app.error
class Enough(Exception): ...


async def do(what: str) -> None:
    world.effects.append(what)


async def undo(what: str) -> None:
    world.effects.append(f"undo {what}")


async def pages() -> AsyncGenerator[int, None]:
    try:
        yield 1
        yield 2
    finally:
        await step(do, "close")


async def read(how: str) -> None:
    async with AsyncExitStack() as stack:
        async for _ in await stack.enter_async_context(aclosing(pages())) if world.is_mended else pages():
            await sleep(100)
            if how == "error":
                raise Enough
            if how == "bug" and not world.is_mended:
                raise KeyError(how)
            if how == "break":
                break


@app.workflow
async def report(how: str, in_a_branch: bool) -> None:
    await step(do, "book", undo=undo)
    try:
        await (first(read(how), sleep(50 if how == "lose" else 500)) if in_a_branch else read(how))
    finally:
        if how != "bug" or world.is_mended:
            await step(do, "leave")


@pytest.mark.parametrize(
    ("how", "in_a_branch"),
    [("lose", True), *((how, each) for how in ("break", "error", "bug", "cancel") for each in (False, True))],
)
@virtual
async def test_the_run_is_parked_and_cleans_up_once_the_code_is_mended(how: str, in_a_branch: bool) -> None:
    error = {"error": Enough, "cancel": Cancelled}.get(how)
    async with FaultyCluster(app):
        run = await report.start(how, in_a_branch)
        if how == "cancel":
            await asyncio.sleep(50)
            await run.cancel()
        with pytest.raises(Parked, match="KeyError" if how == "bug" else r"aclosing\(pages\(...\)\)"):
            await run.result()
        assert world.effects == (["book", "undo book"] if how == "cancel" else ["book"])
        world.is_mended = True
        await run.resume()
        with pytest.raises(error) if error else nullcontext():
            await run.result()
    assert [each for each in world.effects if each != "undo book"] == ["book", "close", "leave"]
    assert world.effects.count("undo book") == bool(error)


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
async def test_one_that_is_never_dropped_is_found_when_the_body_ends(again: bool) -> None:
    async with FaultyCluster(app):
        with pytest.raises(Parked, match="left the generator 'pages' early"):
            await peek(again)


@app.workflow
async def glimpse() -> None:
    each = pages()
    async with aclosing(each) if world.is_mended else nullcontext():
        await anext(each)
        await step(do, "later")


@virtual
async def test_one_that_is_found_late_can_be_closed_after_the_steps_that_have_run() -> None:
    async with FaultyCluster(app):
        run = await glimpse.start()
        with pytest.raises(Parked, match="that block must include them"):
            await run.result()
        world.is_mended = True
        await run.resume()
        await run.result()
    assert world.effects == ["later", "close"]


async def despite_errors() -> AsyncIterator[None]:
    for name in "abcdef":
        with suppress(BaseException):
            yield await step(do, name)
    world.effects.append("without an end, this loop would have blocked the node")


@app.workflow
async def only_one() -> None:
    async for _ in despite_errors():
        break


@virtual
async def test_one_that_catches_everything_does_not_go_on() -> None:
    async with FaultyCluster(app):
        with pytest.raises(Parked, match="despite_errors"):
            await only_one()
    gc.collect()
    assert world.effects == ["a"]


section: ContextVar[str] = ContextVar("section", default="none")


async def within(name: str) -> AsyncIterator[None]:
    token = section.set(name)
    try:
        yield await step(do, name)
    finally:
        section.reset(token)


@app.workflow
async def skim() -> list[str]:
    async def glance(name: str) -> str:
        async for _ in within(name):
            break
        await sleep(100)
        return section.get()

    async def linger() -> None:
        each = within("c")  # The traceback of the cancel keeps it until the run ends.
        await anext(each)
        await sleep(100)

    await first(linger(), sleep(1))
    return await gather(map(glance, "ab"))


@virtual
async def test_a_cleanup_that_awaits_nothing_runs_in_its_branch() -> None:
    async with FaultyCluster(app):
        assert await skim() == ["none", "none"]
