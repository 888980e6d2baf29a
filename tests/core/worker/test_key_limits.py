"""One key of a queue gets limits of its own, and a waiting run can give back its share."""

import pytest
from core.runs.real_nodes import results

from coterie import App, receive, step
from coterie._ops.admin.queues import list_queues, pause_queue, queue_keys, resume_queue, set_queue
from coterie._ops.admin.run_details import show_run
from coterie.errors import InvalidArgument, NotFound
from coterie.testing import Cluster
from coterie.types import KeyLimits

app = App("service")
syncs = app.queue("syncs", per_key_per_s=1 / 60)
plain = app.queue("plain")
held = app.queue("held", concurrency=2)
released = app.queue("released", concurrency=2, release_while_waiting=True)
approved = app.signal("approved", bool)


@app.task(queue=syncs)
async def sync() -> None: ...


@app.workflow
async def approval() -> bool:
    return await receive(approved)


@app.task(queue=plain)
async def suspend(key: str) -> None:
    await plain.pause_key(key)


async def statuses(*runs) -> list[str]:
    return [(await run.status()).status for run in runs]


async def note_of(cluster: Cluster, run) -> str:
    return (await show_run(cluster.nodes[0].runtime, run.path)).note


async def test_a_key_waits_for_its_rate_alone_and_its_page_says_so(engine_url: str) -> None:
    async with Cluster(app, nodes=2, engine=engine_url) as cluster:
        runs = [await sync.options(key=key).start() for key in "aaab"]
        await cluster.advance(30)
        assert await statuses(*runs) == ["done", "queued", "queued", "done"]
        assert "waits for the rate of the key 'a' in the queue 'syncs'" in await note_of(cluster, runs[1])
        await cluster.advance(40)
        assert await statuses(*runs) == ["done", "done", "queued", "done"]
        await syncs.limit_key("a", per_s=100)
        await results(runs[2])


async def test_a_key_of_a_queue_without_limits_is_paused_from_a_task(engine_url: str) -> None:
    async with Cluster(app, nodes=2, engine=engine_url) as cluster:
        await suspend("a")
        paused, other = [await sync.options(queue=plain, key=key).start() for key in "ab"]
        await cluster.run_until_idle()
        assert await statuses(paused, other) == ["queued", "done"]
        assert await note_of(cluster, paused) == "waits because the key 'a' in the queue 'plain' is paused"
        await plain.resume_key("a")
        await results(paused)
        assert await plain.key_limits("a") == KeyLimits()


async def test_waiting_runs_fill_a_queue_unless_they_release_their_share(engine_url: str) -> None:
    async with Cluster(app, nodes=2, engine=engine_url) as cluster:
        holding = [await approval.options(queue=held).start() for _ in range(3)]
        releasing = [await approval.options(queue=released).start() for _ in range(5)]
        await cluster.run_until_idle()
        assert await statuses(*holding) == ["waiting", "waiting", "queued"]
        assert await statuses(*releasing) == ["waiting"] * 5
        queues = {each.queue: each for each in (await list_queues(cluster.nodes[0].runtime, keys=9)).queues}
        assert (queues["held"].shares_taken, queues["released"].shares_taken) == (2, 0)
        assert {each.run for each in queues["held"].keys.holders} == {run.path for run in holding[:2]}
        for run in holding + releasing:
            await run.signal(approved, True)
        assert await results(*holding, *releasing) == [True] * 8


async def test_an_operator_sees_and_changes_keys(engine_url: str) -> None:
    odd = "x'; DROP/ä %"
    async with Cluster(app, nodes=1, engine=engine_url) as cluster:
        runtime = cluster.nodes[0].runtime
        await pause_queue(runtime, "syncs", key=odd)
        await set_queue(runtime, "syncs", key=odd, concurrency=2)
        await set_queue(runtime, "syncs", key=odd, per_s=50)
        await pause_queue(runtime, "syncs", key="b")
        runs = [await sync.options(key=key).start() for key in (odd, odd, "b")]
        keys = await queue_keys(runtime, "syncs", limit=1)
        assert [(each.key, each.waiting, each.limits) for each in keys.backlogs] == [
            (odd, 2, KeyLimits(concurrency=2, per_s=50, paused=True))
        ]
        rest = await queue_keys(runtime, "syncs", after=keys.after, limit=1)
        assert [each.key for each in keys.limited + rest.limited] == ["b", odd]
        assert not rest.after
        await resume_queue(runtime, "syncs", key=odd)
        await results(*runs[:2])
        await set_queue(runtime, "syncs", key=odd, reset=True)
        assert await syncs.key_limits(odd) == KeyLimits()


async def test_a_bad_setting_is_refused_and_changes_nothing() -> None:
    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        for name, options in [
            ("syncs", {"key": "a", "concurrency": -1}),
            ("syncs", {"key": "a", "concurrency": 2, "per_s": float("nan")}),
            ("syncs", {"key": "a", "per_node": 1}),
            ("syncs", {"key": "", "concurrency": 1}),
            ("syncs", {"key": "a" * 101, "concurrency": 1}),
            ("syncs", {"per_key_per_s": 0}),
            ("default", {"key": "a", "concurrency": 1}),
            ("sync", {"key": "a", "concurrency": 1}),
        ]:
            with pytest.raises((InvalidArgument, NotFound)):
                await set_queue(runtime, name, **options)
        with pytest.raises(InvalidArgument, match="not declared"):
            await App("other").queue("syncs").pause_key("a")
        with pytest.raises(InvalidArgument, match="needs a key"):
            await sync.start()
        assert (await queue_keys(runtime, "syncs")).limited == []


async def test_a_batch_keeps_to_the_pause_and_the_rate_of_its_key() -> None:
    batches = App("batches")
    queue = batches.queue("syncs", per_key_per_s=1 / 60)
    seen = []

    @batches.task(queue=queue)
    async def record(number: int) -> None:
        seen.append(number)

    async with Cluster(batches, nodes=1) as cluster:
        await queue.pause_key("a")
        await record.map([1, 2], key="a")
        await record.map([3, 4])
        await cluster.advance(30)
        assert seen == [3]
        await queue.resume_key("a")
        await cluster.advance(90)
        assert sorted(seen) == [1, 2, 3, 4]


async def test_a_child_borrows_the_only_share_once_its_key_is_resumed(engine_url: str) -> None:
    family = App("family")
    queue = family.queue("syncs", concurrency=1)

    @family.task(queue=queue)
    async def child() -> None: ...

    @family.workflow(queue=queue)
    async def parent() -> None:
        await step(child.options(key="b"))

    async with Cluster(family, nodes=1, engine=engine_url) as cluster:
        await queue.pause_key("b")
        run = await parent.options(key="a").start()
        await cluster.advance(5)
        assert await statuses(run) != ["done"]
        await queue.resume_key("b")
        await cluster.advance(5)
        assert await statuses(run) == ["done"]


async def test_start_many_gives_its_runs_keys_and_attributes() -> None:
    async with Cluster(app, nodes=1):
        runs = await suspend.start_many([("a",), ("b",)], id=str, key=str, attributes={"plan": "pro"})
        assert [(await run.status()).attributes for run in runs] == [{"plan": "pro"}] * 2
