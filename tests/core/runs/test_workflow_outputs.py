"""A run's output: what a reader has after the retractions is what the successful attempts have written."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterable
from functools import partial
from typing import Any
from unittest.mock import DEFAULT, AsyncMock

import pytest
from virtual import virtual

from coterie import App, Output, OutputItem, Retry, Transaction, current_run, gather, receive, step
from coterie._core.runs import output_log
from coterie._core.storage.reading import read_all
from coterie.errors import Cancelled, InvalidArgument, NotFound, Overloaded, RemoteError, TooLarge
from coterie.testing import Cluster, run_workflow


def kept(items: Iterable[OutputItem[Any]]) -> list[Any]:
    """Return the values that a reader has in the end."""
    found: list[OutputItem[Any]] = []
    for item in items:
        found = [each for each in found if each.step != item.step] if item.retracts else [*found, item]
    return [each.value for each in found]


async def all_of(items: AsyncIterator[OutputItem[Any]]) -> list[OutputItem[Any]]:
    return [item async for item in items]


def program() -> tuple[App, Output[str], Any]:
    app = App("talk")
    tokens = app.output("tokens", str)

    async def say(words: str, pause_s: float = 0.0, failures: int = 0) -> None:
        for word in words.split():
            await tokens.write(word)
            await asyncio.sleep(pause_s)
        if current_run().attempt <= failures:
            raise OSError("the line is dead")

    return app, tokens, say


@virtual
async def test_a_reader_follows_a_run_and_resumes_after_any_item() -> None:
    app, tokens, say = program()
    other = app.output("other", int)

    @app.workflow
    async def talk(turns: int) -> None:
        await step(partial(say, f"a{turns} b{turns}", 1.0), key="only")
        await step(other.write, turns)
        if turns:
            await talk.continue_as_new(turns - 1)

    async with Cluster(app) as cluster:
        run = await talk.start(1)
        with cluster.on(cluster.nodes[2]):
            first = await anext(reading := run.read(tokens))
            assert (first.value, (await run.status()).status) == ("a1", "running")
            items = [first, *await all_of(reading)]
        assert kept(items) == ["a1", "b1", "a0", "b0"]
        assert len({item.step for item in items}) == 2
        assert kept(await all_of(run.read(other))) == [1, 0]
        for number, item in enumerate(items, 1):
            assert await all_of(run.read(tokens, after=str(item.id))) == items[number:]


@virtual
async def test_the_output_of_a_failed_attempt_is_retracted_and_that_of_other_steps_is_not() -> None:
    app, tokens, say = program()

    @app.workflow
    async def talk() -> None:
        await gather(step(partial(say, "a b", 0.1, 2), key=1), step(partial(say, "c d", 0.1), key=2))
        await step(partial(say, "never", 0.1, 9), key=3, retry=Retry(attempts=2))

    async with Cluster(app, nodes=1):
        run = await talk.start()
        items = await all_of(run.read(tokens))
        assert kept(items) == ["c", "d", "a", "b"]
        assert sum(item.retracts for item in items) == 4
        with pytest.raises(RemoteError):
            await run.result()
        await run.retry()
        again = await all_of(run.read(tokens, after=items[-1].id))
        assert kept(items + again) == kept(await all_of(run.read(tokens))) == ["c", "d", "a", "b"]


@pytest.mark.ci
@virtual
async def test_a_crash_at_any_write_leaves_the_right_streamed_output() -> None:
    app, tokens, say = program()

    @app.workflow
    async def talk(turns: int) -> None:
        await gather(step(partial(say, "a b", 0.06), key=1), step(partial(say, "c d e", 0.04), key=2))
        if turns:
            await talk.continue_as_new(turns - 1)

    async def check() -> None:
        (run,) = await talk.find()
        items = await all_of(talk.handle(run.id).read(tokens))
        assert sorted(kept(items)) == sorted("abcde" * 2)
        assert [item.id for item in items] == [*range(1, len(items) + 1)]

    await run_workflow(app, talk, 1, check=check)


@pytest.mark.parametrize("ending", ["cancel", "terminate", "kill"])
@virtual
async def test_the_output_of_an_interrupted_task_is_retracted(ending: str) -> None:
    app, tokens, say = program()
    talk = app.task(say)

    async with Cluster(app, nodes=1) as cluster:
        run = await talk.start("a b c", 10.0)
        first = await anext(run.read(tokens))
        assert first.value == "a"
        if ending == "kill":
            await cluster.kill(0)
            await cluster.add()
        else:
            await getattr(run, ending)()
            with pytest.raises(Cancelled):
                await run.result()
        items = [first, *await all_of(run.read(tokens, after=first.id))]
        assert items[1].retracts
        assert kept(items) == (["a", "b", "c"] if ending == "kill" else [])


@virtual
async def test_output_is_batched_reaches_a_slow_reader_in_full_and_is_cleaned_up() -> None:
    app, tokens, say = program()
    go_on = app.signal("go_on", bool)
    words = [f"{number:04}" * 20 for number in range(2000)]

    @app.workflow
    async def talk() -> None:
        await step(lambda: say(" ".join(words), 0.005), key="only")
        await receive(go_on)

    async with Cluster(app, nodes=1) as cluster:
        run, store = await talk.start(), cluster.nodes[0].runtime.ports.store
        first = await anext(reading := run.read(tokens))
        await asyncio.sleep(20)
        assert 150 < len(await read_all(store, "talk/runs/output/")) < 250
        await run.signal(go_on, True)
        await run.result()
        assert kept([first, *await all_of(reading)]) == words
        await asyncio.sleep(1)
        assert all(entry.lease for entry in await read_all(store, "talk/run"))


@virtual
async def test_bad_input_is_refused() -> None:
    app, tokens, _ = program()
    strays: list[asyncio.Task[None]] = []

    @app.task
    async def flood(size: int) -> None:
        for _ in itertools.count():
            await tokens.write("x" * size)

    @app.task
    @app.transactional
    async def transaction(txn: Transaction) -> None:
        await tokens.write("x")

    async def write_late() -> None:
        await asyncio.sleep(1)
        await tokens.write("x")

    @app.task
    async def leaves_a_task() -> None:
        strays.append(asyncio.create_task(write_late()))

    async with Cluster(app, nodes=1):
        with pytest.raises(TooLarge, match="write it in parts"):
            await flood(40_000)
        with pytest.raises(TooLarge, match="limit of 16 MiB"):
            await flood(30_000)
        with pytest.raises(InvalidArgument, match="a transaction cannot write"):
            await transaction()
        with pytest.raises(InvalidArgument, match="can only be called in a step"):
            await tokens.write("x")
        await leaves_a_task()
        with pytest.raises(InvalidArgument, match="has ended"):
            await strays[0]
        with pytest.raises(InvalidArgument, match="the id of an item"):
            await all_of(flood.handle("none").read(tokens, after="-1"))
        with pytest.raises(NotFound):
            await all_of(flood.handle("none").read(tokens))


@virtual
async def test_a_reader_waits_for_an_overloaded_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    app, tokens, say = program()

    @app.task
    async def talk() -> None:
        await say("a b")

    async with Cluster(app):
        run = await talk.start()
        await run.result()
        read_items = AsyncMock(wraps=output_log.read_items, side_effect=[Overloaded("busy"), DEFAULT])
        monkeypatch.setattr(output_log, "read_items", read_items)
        assert kept(await all_of(run.read(tokens))) == ["a", "b"]
