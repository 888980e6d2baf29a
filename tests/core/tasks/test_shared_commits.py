"""Quick inputs of a map share their commits, as do the parts of a large value, and no promise is lost."""

import asyncio
from collections import Counter

import pytest
from virtual import FaultyCluster, entries, increment, simulate, virtual

from coterie import App, Retry, step
from coterie.types import Progress

PAUSE_S = 0.01


def counting_app(attempts: int):
    app = App("counts")
    calls = Counter()

    @app.task(retry=Retry(attempts=attempts))
    async def count(number: int) -> int:
        calls[number] += 1
        await asyncio.sleep(PAUSE_S)
        return number

    return app, count, calls


@virtual
async def test_quick_inputs_and_their_chunks_share_commits() -> None:
    app, count, _ = counting_app(attempts=3)
    async with FaultyCluster(app) as cluster:
        cluster.block = "/run"
        batch = await count.map(range(400), chunk=20)
        assert len(cluster.writes) < 20
        assert [each async for each in batch.results()] == list(range(400))
        assert len(cluster.writes) < 400 / 4


@pytest.mark.parametrize(("attempts", "most_repeated"), [(1, 1), (3, 0.1 / PAUSE_S + 1)])
@pytest.mark.parametrize("done", [7, 19, 20, 21])
@virtual
async def test_a_crash_repeats_a_tenth_of_a_second_of_inputs(
    attempts: int, most_repeated: int, done: int
) -> None:
    app, count, calls = counting_app(attempts)
    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        batch = await count.map(range(40), chunk=40)
        while len(calls) < done:
            await asyncio.sleep(PAUSE_S / 3)
        await cluster.replace()
        assert [each async for each in batch.results()] == list(range(40))
        assert 1 <= calls.total() - 40 <= most_repeated


async def book_with_a_kill(at: int | None) -> int:
    app = App("books")
    booked = app.map("booked", int)

    @app.task
    async def book(number: int) -> None:
        if number % 3:
            await increment(booked, str(number))

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        batch = await book.map(range(9), chunk=9)
        began = len(cluster.writes)
        cluster.fault = lambda _: ("killed", 0) if len(cluster.writes) - began == at else None
        assert [each async for each in batch.results()] == [None] * 9
        assert await batch.progress() == Progress(done=9, failed=0, total=9)
        assert [await booked.get(str(number), 0) for number in range(9)] == [0, 1, 1] * 3
        return len(cluster.writes) - began


def test_an_input_that_a_crash_repeats_has_its_effects_once() -> None:
    writes = simulate(lambda: book_with_a_kill(None))
    assert writes >= 8
    for at in range(1, writes + 1):
        simulate(lambda at=at: book_with_a_kill(at))


def reverse(value: bytes) -> bytes:
    return value[::-1]


@pytest.mark.parametrize(("size", "further_commits"), [(100_000, 1), (2_000_000, 12)])
@virtual
async def test_the_parts_of_large_values_need_few_commits(size: int, further_commits: int) -> None:
    app = App("parts")

    @app.workflow
    async def pass_on(value: bytes) -> bytes:
        value = await step(reverse, value)
        await step(reverse, b"")
        return value

    async def commits_for(value: bytes) -> int:
        began = len(cluster.writes)
        assert await pass_on(value) == value[::-1]
        return len(cluster.writes) - began

    async with FaultyCluster(app) as cluster:
        cluster.block = "/run"
        small = await commits_for(b"ab" * 1000)
        assert await commits_for(b"ab" * (size // 2)) <= small + further_commits
        assert all(entry.lease for entry in await entries(cluster.store, app) if len(entry.value) > 30_000)
