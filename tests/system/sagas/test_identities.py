"""A step is what the user has declared, so a renaming parks no run. Every update is answered."""

import asyncio
from dataclasses import make_dataclass

import pytest
from virtual import deploy, virtual

from coterie import App, gather, receive, step
from coterie.errors import Conflict
from coterie.testing import Cluster


def papers(calls: list[int], function_name: str, **options):
    app = App("papers")
    approved = app.signal("approved", bool)

    async def read(pages: list[int]) -> int:
        calls.extend(pages)
        await asyncio.sleep(sum(pages))
        return sum(pages)

    read.__name__ = read.__qualname__ = function_name
    task = app.task(**options)(read)

    @app.workflow
    async def ingest() -> list[int]:
        started = await step(task.start, [1])
        words = await gather(step(task, [2]), step(task, [60]), receive(approved))
        return [await step(started.result), *words[:2], await step(task, [3])]

    return app, ingest, approved


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"name": "ocr"}),
        ({}, {"former_names": ("ocr",)}),
        ({"name": "pages"}, {"name": "pages"}),
        ({"name": "pages"}, {"name": "sheets", "former_names": ("pages",)}),
    ],
    ids=str,
)
@virtual
async def test_a_renamed_task_parks_no_run(before: dict, after: dict) -> None:
    calls = []
    app, ingest, _ = papers(calls, "ocr", **before)
    async with Cluster(app, nodes=1) as cluster:
        run = await ingest.start()
        await asyncio.sleep(10)
        app, ingest, approved = papers(calls, "read_pages", **after)
        await deploy(cluster, app)
        await ingest.handle(run.id).signal(approved, True)
        assert await ingest.handle(run.id).result() == [1, 2, 60, 3]
    assert sorted(set(calls)) == [1, 2, 3, 60]
    assert calls.count(1) == calls.count(2) == 1


def counter(*fields: str):
    app = App("counter")
    ticket_type = make_dataclass("Ticket", [(name, int) for name in fields])
    ticket = app.update("ticket", int, answer=ticket_type)

    @app.workflow
    async def count() -> None:
        while (request := await receive(ticket)).value:
            await request.answer(ticket_type(*[request.value] * len(fields)))
        await count.continue_as_new()

    return app, count, ticket


@virtual
async def test_a_new_field_in_an_answer_parks_no_run() -> None:
    app, count, ticket = counter("number")
    async with Cluster(app, nodes=1) as cluster:
        run = await count.start()
        await run.update(ticket, 1)
        await asyncio.sleep(20)
        app, count, ticket = counter("number", "row")
        await deploy(cluster, app)
        assert (await count.handle(run.id).update(ticket, 2)).row == 2


@virtual
async def test_the_sender_of_an_update_that_continue_as_new_leaves_behind_is_told() -> None:
    app, count, ticket = counter("number")
    async with Cluster(app, nodes=1):
        run = await count.start()
        assert (await run.update(ticket, 1, id="answered")).number == 1
        with pytest.raises(Conflict, match="has continued as new without answering 'ticket'"):
            await run.update(ticket, 0)
        assert (await run.update(ticket, 1, id="answered")).number == 1
