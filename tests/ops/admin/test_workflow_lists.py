"""What operators see of many runs at once: queues, counts, attempts, durations, arguments and errors."""

import asyncio
from datetime import date
from decimal import Decimal

import pytest
from virtual import on_cluster

from coterie import App, Retry, gather, sleep, step
from coterie._ops.admin.about import about
from coterie._ops.admin.queues import list_queues
from coterie._ops.admin.run_details import show_run
from coterie._ops.admin.runs import RunSummary, list_runs, run_overview
from coterie.testing import Cluster

app = App("office")
heavy = app.queue("heavy", concurrency=2)
light = app.queue("light", per_key=3, per_s=5)


async def take(seconds: int) -> None:
    await asyncio.sleep(seconds)


async def fail() -> None:
    await asyncio.sleep(100)
    raise KeyError("SMTP_HOST")


@app.workflow(queue=heavy)
async def load(seconds: int) -> None:
    await step(take, seconds)


@app.workflow
async def send() -> None:
    await step(fail, retry=Retry(attempts=3))


@app.workflow
async def note(text: str, day: date = date(2026, 1, 2), price: Decimal = Decimal("1.10")) -> None: ...


@app.workflow
async def parent() -> None:
    await step(note, "first")
    await gather(step(load, 1000), sleep(5), sleep(9999))


async def listed(cluster: Cluster, queue: str = "") -> dict[str, RunSummary]:
    runtime = cluster.nodes[0].runtime
    found = await list_runs(runtime, queue=queue, with_arguments=True)
    return {each.run: each for each in found.runs}


@on_cluster(app, needs_virtual_time=True)
async def test_a_queue_shows_its_oldest_run_even_if_that_is_not_the_next_one(cluster: Cluster) -> None:
    for id_ in "ab":
        await load.options(id=id_).start(1000)
    await asyncio.sleep(10)
    await load.options(id="old/one", key="z/z", priority=-1).start(1)
    await asyncio.sleep(100)
    await load.options(id="new", key="a").start(1)
    await load.options(id="elsewhere", queue=light, key="a").run(7)
    _, full, idle = (await list_queues(cluster.nodes[0].runtime)).queues
    assert (full.queue, full.waiting, full.running) == ("heavy", 2, 2)
    assert full.oldest_s == pytest.approx(107, abs=6)
    assert (idle.waiting, idle.oldest_s, idle.running) == (0, None, 0)
    assert (idle.in_code.per_key, idle.in_code.per_s) == (3, 5)
    assert list(await listed(cluster, "light")) == ["load/elsewhere"]
    assert (await listed(cluster, "heavy"))["load/new"].running_s is None
    counts = {each.task: each.counts for each in (await run_overview(cluster.nodes[0].runtime)).tasks}
    assert [counts["load"][each] for each in ("queued", "running", "done")] == [2, 2, 1]
    assert not any(counts["send"].values())


@on_cluster(app, needs_virtual_time=True)
async def test_a_queue_that_is_too_long_to_read_is_still_counted_exactly(cluster: Cluster) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coterie._ops.admin.queues._FRONT", 3)
        for _ in range(7):
            await load.start(1000)
        await asyncio.sleep(10)
        _, full, _ = (await list_queues(cluster.nodes[0].runtime)).queues
    assert (full.waiting, full.running) == (5, 2)


@on_cluster(app, needs_virtual_time=True)
async def test_attempts_are_shown_while_they_last_and_the_error_keeps_its_type(cluster: Cluster) -> None:
    run = await send.options(id="1").start()
    await asyncio.sleep(150)
    running = (await listed(cluster))["send/1"]
    assert (running.status, running.attempts) == ("running", 2)
    await asyncio.sleep(300)
    failed = (await listed(cluster))["send/1"]
    assert (failed.status, failed.attempts, failed.running_s) == ("failed", 3, pytest.approx(300, abs=5))
    assert failed.note == (await run.status()).error == "KeyError: 'SMTP_HOST'"
    assert (await show_run(cluster.nodes[0].runtime, "send/1")).story == "has failed: KeyError: 'SMTP_HOST'"


@on_cluster(app, needs_virtual_time=True)
async def test_children_and_waits_do_not_count_as_attempts(cluster: Cluster) -> None:
    await parent.options(id="1").start()
    await asyncio.sleep(100)
    assert (await listed(cluster))["parent/1"].attempts == 1


@on_cluster(app)
async def test_listed_arguments_are_truncated_masked_and_only_shown_on_request(cluster: Cluster) -> None:
    texts = {
        "plain": "hi",
        "url": "postgresql://ada:hunter2@db/shop",
        "long": "x" * 999,
        "huge": "x" * 99_999,
    }
    for id_, text in texts.items():
        await note.options(id=id_).run(text)
    found = {path.removeprefix("note/"): each.arguments for path, each in (await listed(cluster)).items()}
    assert found["plain"] == 'text="hi", day="2026-01-02", price="1.10"'
    assert "hunter2" not in str(found["url"])
    assert (len(found["long"] or ""), found["huge"]) == (201, None)
    unasked = await list_runs(cluster.nodes[0].runtime, status=("done",))
    assert [each.arguments for each in unasked.runs] == [None] * 4


@on_cluster(app)
async def test_the_console_learns_which_features_the_app_declares(cluster: Cluster) -> None:
    assert (await about(cluster.nodes[0].runtime)).declares == ["queue", "workflow"]
