"""A body that leaves the memory of its node is unwound quietly, however its cleanup is written."""

import asyncio
import gc
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, nullcontext

import pytest
from virtual import FaultyCluster, stores_records, virtual

from coterie import App, first, gather, sleep, step
from coterie.errors import Cancelled, InvalidArgument

app = App("rentals")
effects: list[str] = []
caught: list[Exception] = []

RENTAL_S = 600
"""Long enough for a sleeping run to be suspended."""


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    effects.clear()
    caught.clear()


async def give_back(what: str) -> None:
    effects.append(what)


async def nested_blocks() -> None:
    try:
        try:
            await sleep(RENTAL_S)
        finally:
            await step(give_back, "key")
    finally:
        await step(give_back, "car")


async def cleanup_with_cleanup() -> None:
    try:
        await sleep(RENTAL_S)
    finally:
        try:
            await step(give_back, "key")
        finally:
            await step(give_back, "car")


@asynccontextmanager
async def rented(what: str) -> AsyncIterator[None]:
    try:
        yield
    finally:
        await step(give_back, what)


async def context_managers() -> None:
    async with rented("car"), rented("key"):
        await sleep(RENTAL_S)


async def exit_stack() -> None:
    async with AsyncExitStack() as stack:
        for what in ("car", "key"):
            await stack.enter_async_context(rented(what))
        await sleep(RENTAL_S)


async def branches() -> None:
    async def drive() -> None:
        async with rented("key"):
            await sleep(RENTAL_S)

    async with rented("car"):
        await gather(drive(), sleep(RENTAL_S))


async def trips(*rentals: str) -> AsyncGenerator[int]:
    async with AsyncExitStack() as stack:
        for what in rentals:
            await stack.enter_async_context(rented(what))
        yield RENTAL_S
        yield 1


async def generator() -> None:
    async with aclosing(trips("car", "key")) as each:
        async for seconds in each:
            await sleep(seconds)


async def generator_that_a_branch_begins() -> None:
    async def drive() -> None:
        await sleep(await anext(each, 0))

    async with aclosing(trips("car", "key")) as each:
        await gather(drive(), sleep(1))
        await drive()


HELPERS = {
    helper.__name__: helper
    for helper in (
        nested_blocks,
        cleanup_with_cleanup,
        context_managers,
        exit_stack,
        branches,
        generator,
        generator_that_a_branch_begins,
    )
}


@app.workflow
async def rent(helper: str) -> None:
    try:
        await HELPERS[helper]()
    except Exception as error:
        caught.append(error)
        raise


@pytest.mark.ci
@pytest.mark.parametrize("killed", [False, True], ids=["suspended", "killed"])
@pytest.mark.parametrize("helper", HELPERS)
@virtual
async def test_an_unloaded_body_sees_no_error_and_cleans_up_once(helper: str, killed: bool) -> None:
    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        if killed:
            cluster.fault = lambda write: (
                ("killed", 0) if len(cluster.started) == 1 and stores_records(write) else None
            )
        run = await rent.start(helper)
        await asyncio.sleep(RENTAL_S / 2)
        assert effects == []
        await run.result()
    assert (effects, caught) == (["key", "car"], [])


@pytest.mark.parametrize("helper", HELPERS)
@virtual
async def test_an_unloaded_body_cleans_up_once_when_its_run_is_cancelled(helper: str) -> None:
    async with FaultyCluster(app):
        run = await rent.start(helper)
        await asyncio.sleep(RENTAL_S / 2)
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()
    assert (effects, caught) == (["key", "car"], [])


async def slow_to_close() -> AsyncGenerator[None]:
    try:
        yield
    finally:
        await sleep(RENTAL_S)


@app.workflow
async def outrun() -> None:
    async def loser() -> None:
        async with aclosing(slow_to_close()) as each:
            async for _ in each:
                await sleep(RENTAL_S)

    try:
        await first(loser(), sleep(1))
    finally:
        effects.append("unwound")


@virtual
async def test_a_body_is_unwound_although_a_losing_branch_propagates_its_cancel() -> None:
    async with FaultyCluster(app):
        run = await outrun.start()
        await asyncio.sleep(RENTAL_S / 2)
        assert (effects, (await run.status()).status) == (["unwound"], "waiting")
        await run.result()


def still_trying(error: BaseException) -> bool:
    """Return False where a real program would block its node: a call fails before it is awaited."""
    if isinstance(error, InvalidArgument):
        caught.append(error)
    return not caught


async def retried(attempt: Callable[[], Awaitable[object]]) -> None:
    errors: list[BaseException] = []  # A cycle, so that only the garbage collector frees the frame.
    while all(map(still_trying, errors[-1:])):
        try:
            await attempt()
        except BaseException as error:
            errors.append(error)
        else:
            return


async def retried_by_recursion() -> None:
    try:
        await sleep(RENTAL_S)
    except BaseException as error:
        if still_trying(error):
            await retried_by_recursion()


async def retried_in_a_generator() -> AsyncIterator[None]:
    await STUBBORN["nested"]()
    yield


STUBBORN: dict[str, Callable[[], Coroutine[None, None, object]]] = {
    "plain": lambda: retried(lambda: sleep(RENTAL_S / 3)),
    "nested": lambda: retried(STUBBORN["plain"]),
    "in branches": lambda: gather(STUBBORN["plain"](), STUBBORN["nested"]()),
    "around branches": lambda: retried(STUBBORN["in branches"]),
    "in a generator": lambda: retried(lambda: anext(retried_in_a_generator(), None)),
    "by recursion": retried_by_recursion,
    "a step": lambda: retried(lambda: step(asyncio.sleep, RENTAL_S / 5)),
}


@app.workflow
async def never_give_up(how: str) -> None:
    await STUBBORN[how]()


@pytest.mark.parametrize("cancelled", [False, True], ids=["killed", "cancelled"])
@pytest.mark.parametrize("how", STUBBORN)
@virtual
async def test_a_body_that_retries_everything_never_runs_outside_of_its_run(
    how: str, cancelled: bool
) -> None:
    async with FaultyCluster(app) as cluster:
        run = await never_give_up.start(how)
        await asyncio.sleep(RENTAL_S / 10)
        await (run.cancel() if cancelled else cluster.replace())
        with pytest.raises(Cancelled) if cancelled else nullcontext():
            await run.result()
    gc.collect()
    assert caught == []


@app.workflow
async def rent_again(times: int) -> None:
    async with rented(f"car {times}"), asyncio.TaskGroup() as group:
        group.create_task(nested_blocks())
        await sleep(1)
        if times > 1:
            await rent_again.continue_as_new(times - 1)


@virtual
async def test_continue_as_new_cleans_up_as_a_return_would() -> None:
    async with FaultyCluster(app):
        await rent_again(2)
    assert effects == ["key", "car", "car 2", "key", "car", "car 1"]
