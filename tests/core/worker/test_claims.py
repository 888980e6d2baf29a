"""The conformance suite of claims: a queue means the same, whether a node or the database chooses runs."""

import asyncio
from collections import Counter
from typing import Any

import pytest
from core.runs.real_nodes import eventually, results, running, until_status

from coterie import App, Handle, gather, step
from coterie._core.ports.context import current

pytestmark = pytest.mark.end_to_end


class Jobs:
    """An app with one queue. A job is named by a letter, which is its key, and a number."""

    def __init__(self, **limits: Any) -> None:
        self.app = App("jobs")
        self.queue = self.app.queue("work", **limits)
        self.began: list[str] = []
        self.peaks: Counter[str] = Counter()
        """The most jobs that ran at once: in `all`, for each key, and on each node."""
        self.may_end = asyncio.Event()
        active: Counter[str] = Counter()

        async def work(name: str) -> None:
            scopes = ["all", name[0], current().node]
            self.began.append(name)
            active.update(scopes)
            self.peaks |= active
            await self.may_end.wait()
            await asyncio.sleep(0.005)
            active.subtract(scopes)

        self.task = self.app.task(name="work", queue=self.queue)(work)
        self.other_task = self.app.task(name="other", queue=self.queue)(work)

    async def start(self, key: str, count: int) -> list[Handle[None]]:
        return [await self.task.options(key=key).start(f"{key}{number}") for number in range(count)]

    async def finish(self, runs: list[Handle[None]], *, after_begun: int = 0) -> None:
        """Let the jobs end once so many have begun, and check that each ran once."""
        await eventually(lambda: len(self.began) >= after_begun)
        self.may_end.set()
        await results(*runs)
        assert len(self.began) == len(set(self.began))


one_at_a_time = pytest.mark.parametrize("limit", ["concurrency", "per_node"])


@one_at_a_time
async def test_runs_begin_by_priority_and_then_by_arrival_across_tasks(engine_url: str, limit: str) -> None:
    jobs = Jobs(**{limit: 1})
    async with jobs.app.connect(engine_url):
        runs = [
            await jobs.task.options(priority=-9).start("low"),
            await jobs.task.start("first"),
            await jobs.other_task.start("second"),
            await jobs.task.start("third"),
            await jobs.other_task.options(priority=9).start("high"),
        ]
    async with running(jobs.app, engine_url):
        await jobs.finish(runs)
    assert jobs.began == ["high", "first", "second", "third", "low"]


@one_at_a_time
async def test_keys_take_turns(engine_url: str, limit: str) -> None:
    jobs = Jobs(**{limit: 1})
    async with jobs.app.connect(engine_url):
        runs = await jobs.start("a", 4)
        runs += await jobs.start("b", 2)
        runs += await jobs.start("c", 1)
    async with running(jobs.app, engine_url):
        await jobs.finish(runs)
    assert jobs.began == ["a0", "b0", "c0", "a1", "b1", "a2", "a3"]


async def test_concurrency_is_a_limit_for_all_nodes_together(engine_url: str) -> None:
    jobs = Jobs(concurrency=3, per_node=2)
    async with running(jobs.app, engine_url, nodes=3):
        await jobs.finish(await jobs.start("a", 60), after_begun=3)
    assert jobs.peaks["all"] == 3


async def test_a_key_at_its_limit_holds_up_only_itself(engine_url: str) -> None:
    jobs = Jobs(per_key=2)
    async with running(jobs.app, engine_url, nodes=2):
        runs = await jobs.start("a", 20)
        runs += await jobs.start("b", 5)
        await jobs.finish(runs, after_begun=4)
    assert [jobs.peaks[scope] for scope in ("a", "b", "all")] == [2, 2, 4]


async def test_per_node_is_a_limit_for_each_node(engine_url: str) -> None:
    jobs = Jobs(per_node=2)
    async with running(jobs.app, engine_url, nodes=2) as node:
        await jobs.finish(await jobs.start("a", 20), after_begun=4)
    assert [jobs.peaks[scope] for scope in (node.name, "all")] == [2, 4]


async def test_a_queue_without_limits_begins_more_runs_than_one_claim_takes(engine_url: str) -> None:
    jobs = Jobs()
    async with jobs.app.connect(engine_url):
        runs = await jobs.task.start_many([(f"a{number}",) for number in range(250)], id=str)
    async with running(jobs.app, engine_url, nodes=2):
        await jobs.finish(runs, after_begun=250)


async def test_a_rate_that_one_node_has_used_up_holds_back_the_next(engine_url: str) -> None:
    jobs = Jobs(per_s=0.001)
    free = jobs.app.queue("free")
    async with running(jobs.app, engine_url):
        runs = await jobs.start("a", 3)
        await jobs.finish(runs[:1])
    async with running(jobs.app, engine_url):
        await jobs.task.options(queue=free).run("free")
        assert len(await jobs.task.find("queued")) == 2
    assert jobs.began == ["a0", "free"]


async def test_runs_beyond_the_burst_of_a_rate_begin_later(engine_url: str) -> None:
    jobs = Jobs(per_s=10)
    async with jobs.app.connect(engine_url):
        runs = await jobs.start("a", 13)
    async with running(jobs.app, engine_url):
        await jobs.finish(runs, after_begun=13)


@pytest.mark.parametrize("limit", ["concurrency", "per_key"])
async def test_a_parent_lends_its_slot_to_one_child_at_a_time(engine_url: str, limit: str) -> None:
    jobs = Jobs(**{limit: 1})

    async def run_child(name: str) -> None:
        await jobs.task.options(key="a").run(name)

    @jobs.app.workflow(queue=jobs.queue)
    async def parent(name: str) -> None:
        await gather(step(run_child, f"{name}{number}", key=number) for number in range(2))

    async with running(jobs.app, engine_url):
        await jobs.finish([await parent.options(key="a").start(name) for name in "xy"])
        assert await parent._definition.runs().storage.slots("work") == {}
    assert sorted(jobs.began) == ["x0", "x1", "y0", "y1"]
    assert jobs.peaks["all"] == 1


async def test_a_lent_slot_counts_once(engine_url: str) -> None:
    jobs = Jobs(concurrency=2)

    @jobs.app.workflow(queue=jobs.queue)
    async def parent() -> None:
        await step(jobs.task, "child")

    @jobs.app.task(queue=jobs.queue)
    async def fill_until_lent() -> None:
        await eventually(lambda: jobs.began)

    async with running(jobs.app, engine_url):
        runs = [await fill_until_lent.start(), await parent.start()]
        await results(runs[0])
        runs += await jobs.start("a", 3)
        await jobs.finish(runs, after_begun=2)
    assert jobs.peaks["all"] == 2


async def resize(width: int) -> int:
    return width


@pytest.mark.parametrize("name", ["resize", "work"], ids=["unknown task", "unknown arguments"])
async def test_a_run_of_other_code_holds_up_nothing_and_waits_for_it(engine_url: str, name: str) -> None:
    jobs = Jobs(concurrency=1)
    newer = App("jobs")
    task = newer.task(name=name, queue=newer.queue("work", concurrency=1), crashed="fail")(resize)
    async with newer.connect(engine_url):
        unknown = await task.options(priority=9).start(7)
    async with running(jobs.app, engine_url):
        await jobs.finish(await jobs.start("a", 2))
    async with running(newer, engine_url):
        assert await results(unknown) == [7]


async def test_a_cancelled_run_ends_although_no_node_knows_its_task(engine_url: str) -> None:
    newer = App("jobs")
    task = newer.task(resize)
    async with newer.connect(engine_url):
        run = await task.start(7)
        await run.cancel()
    async with running(Jobs().app, engine_url), newer.connect(engine_url):
        await until_status(run, "cancelled")


async def test_a_page_of_runs_that_no_node_understands_hides_no_other_run(
    engine_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._core.worker.table_fetcher.PAGE", 2)
    monkeypatch.setattr("coterie._core.worker.table_fetcher.POLL_S", 0.1)

    async def removed(removed: int) -> None: ...

    async def unchanged() -> None: ...

    async def added(added: int) -> None: ...

    apps = [App("jobs") for _ in range(3)]
    first, second, third = (
        app.task(name="job")(each) for app, each in zip(apps, (removed, unchanged, added), strict=True)
    )
    async with apps[0].connect(engine_url):
        await first.start_many([(1,), (2,)], id=str)
    async with apps[2].connect(engine_url):
        valid = await third.start(3)
    async with apps[1].connect(engine_url):
        last = await second.start()
    async with running(apps[1], engine_url):
        await results(last)
    async with running(apps[2], engine_url):
        await results(valid)
