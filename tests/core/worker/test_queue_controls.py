"""An operator pauses queues, and changes their limits, while nodes run or before any has started."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from core.runs.real_nodes import eventually, results, running, until_status
from servers import postgres_url
from virtual import FaultyCluster, simulate, virtual

from coterie import App, NodeConfig, SchedulePolicy, gather, step
from coterie._core.runs.client import Runs
from coterie._ops.admin.queues import list_queues, pause_queue, resume_queue, set_queue
from coterie._ops.data import copy_data
from coterie.testing import Cluster


class DeclinedError(Exception):
    pass


class Shop:
    """An app whose runs are in one queue. Work whose name begins with `held` ends once its gate opens."""

    def __init__(self, queue: str) -> None:
        self.app = App("shop")
        self.app.error(DeclinedError)
        self.queue = queue
        self.began: list[str] = []
        self.gates: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self.active = 0
        self.peak = 0
        declared = {"default": None, "mail": self.app.queue("mail", concurrency=4)}[queue]

        async def work(name: str) -> None:
            self.began.append(name)
            self.active += 1
            self.peak = max(self.peak, self.active)
            if name.startswith("held"):
                await self.gates[name].wait()
            await asyncio.sleep(0.005)
            self.active -= 1

        async def undo(name: str) -> None:
            await work(f"held undo of {name}")

        async def branch(name: str) -> None:
            await step(work, f"held {name}", key="only")
            await step(work, f"after {name}", key="only")

        async def parallel() -> None:
            await gather(branch("a"), branch("b"), step(self.task, "held child"))
            await step(self.task, "last child")

        async def declined() -> None:
            await step(work, "a", undo=undo, key="only")
            await step(work, "b", undo=undo, key="only")
            raise DeclinedError

        async def outer() -> None:
            await self.task("inner")

        def outer_on_thread() -> None:
            self.task.sync("inner")

        async def probe() -> None:
            pass

        self.task = self.app.task(queue=declared, crashed="fail")(work)
        self.outer = self.app.task(queue=declared)(outer)
        self.outer_on_thread = self.app.task(queue=declared)(outer_on_thread)
        self.parallel = self.app.workflow(queue=declared)(parallel)
        self.declined = self.app.workflow(queue=declared)(declined)
        self.probe = self.app.task(queue=self.app.queue("other"))(probe)
        """When this task has run, a node has had the chance to claim the runs that were started before."""

    async def control(self, cluster: Cluster, action: Callable[..., Awaitable[str]], **options: Any) -> None:
        """Take an action on the queue, and wait until all nodes know of it."""
        await action(cluster.nodes[0].runtime, self.queue, **options)
        views = [node.runtime.bindings[Runs].controls for node in cluster.nodes]
        stored = await views[0].read()
        await eventually(lambda: all(view.current == stored for view in views))

    async def peak_of_a_burst(self, at_least: int) -> int:
        self.peak = 0
        self.gates.clear()
        runs = [await self.task.start("held") for _ in range(6)]
        await eventually(lambda: self.active >= at_least)
        await self.probe()
        self.gates["held"].set()
        await results(*runs)
        return self.peak


each_queue = pytest.mark.parametrize("queue", ["mail", "default"])


def on_each_storage(scenario: Callable[[Shop, Cluster], Awaitable[None]]) -> Callable[..., None]:
    """Run a test on two nodes, for each kind of queue: in virtual time, and on PostgreSQL."""

    async def run(queue: str, engine: str | None) -> None:
        shop = Shop(queue)
        async with Cluster(shop.app, nodes=2, engine=engine, lease_s=60) as cluster:
            await scenario(shop, cluster)

    @each_queue
    @pytest.mark.parametrize(
        "storage", ["store", pytest.param("table", marks=pytest.mark.servers("postgres"))]
    )
    def test(queue: str, storage: str) -> None:
        if storage == "store":
            simulate(lambda: run(queue, None))
        else:
            asyncio.run(run(queue, postgres_url()))

    return test


@on_each_storage
async def test_a_pause_lets_running_tasks_finish_and_holds_new_ones(shop: Shop, cluster: Cluster) -> None:
    first = await shop.task.start("held")
    await eventually(lambda: shop.began)
    await shop.control(cluster, pause_queue)
    waiting = [await shop.task.start("new"), await shop.task.options(after_s=0.01).start("delayed")]
    cancelled = await shop.task.start("cancelled")
    await cancelled.cancel()
    await until_status(cancelled, "cancelled")
    shop.gates["held"].set()
    await results(first, await shop.probe.start())
    await until_status(waiting[1], "queued")
    assert shop.began == ["held"]
    queues = (await list_queues(cluster.nodes[1].runtime)).queues
    assert [(each.queue, each.waiting) for each in queues if each.paused] == [(shop.queue, 2)]
    await shop.control(cluster, resume_queue)
    await results(*waiting)
    assert sorted(shop.began) == ["delayed", "held", "new"]


@on_each_storage
async def test_a_workflow_pauses_between_steps_and_repeats_none(shop: Shop, cluster: Cluster) -> None:
    run = await shop.parallel.start()
    await eventually(lambda: shop.active == 3)
    await shop.control(cluster, pause_queue)
    for gate in shop.gates.values():
        gate.set()
        await shop.probe()
    await until_status(run, "queued")
    assert len(shop.began) == 3
    await shop.control(cluster, resume_queue)
    await results(run)
    assert sorted(shop.began) == ["after a", "after b", "held a", "held b", "held child", "last child"]


@on_each_storage
async def test_undoing_pauses_too(shop: Shop, cluster: Cluster) -> None:
    run = await shop.declined.start()
    await eventually(lambda: "held undo of b" in shop.began)
    await shop.control(cluster, pause_queue)
    shop.gates["held undo of b"].set()
    shop.gates["held undo of a"].set()
    await until_status(run, "queued")
    assert len(shop.began) == 3
    await shop.control(cluster, resume_queue)
    with pytest.raises(DeclinedError):
        await results(run)
    assert shop.began == ["a", "b", "held undo of b", "held undo of a"]


@on_each_storage
async def test_a_limit_holds_for_all_nodes_until_it_is_reset(shop: Shop, cluster: Cluster) -> None:
    for concurrency in (1, 5):
        await shop.control(cluster, set_queue, concurrency=concurrency)
        assert await shop.peak_of_a_burst(concurrency) == concurrency
    await shop.control(cluster, set_queue, per_node=1)
    assert await shop.peak_of_a_burst(2) == 2
    await shop.control(cluster, set_queue, reset=True)
    in_code = {"mail": 4, "default": 6}[shop.queue]
    assert await shop.peak_of_a_burst(in_code) == in_code


@on_each_storage
async def test_tasks_can_await_tasks_with_a_concurrency_of_one(shop: Shop, cluster: Cluster) -> None:
    await shop.control(cluster, set_queue, concurrency=1)
    await results(await shop.outer.start(), await shop.outer_on_thread.start(), await shop.outer.start())
    assert shop.began == ["inner"] * 3
    assert await shop.peak_of_a_burst(1) == 1


@each_queue
@virtual
async def test_paused_runs_cause_no_writes_and_hardly_any_reads(queue: str) -> None:
    shop = Shop(queue)
    async with FaultyCluster(shop.app, nodes=2, lease_s=60) as cluster:
        run = await shop.parallel.start()
        await eventually(lambda: shop.active == 3)
        cluster.calls.clear()
        await asyncio.sleep(20)
        usual_calls = cluster.calls.total()
        await shop.control(cluster, pause_queue)
        await shop.task.start("new")
        shop.gates["held a"].set()
        shop.gates["held b"].set()
        await until_status(run, "queued")
        cluster.calls.clear()
        cluster.writes.clear()
        await asyncio.sleep(20)
        assert [write for write in cluster.writes if "/run" in write] == []
        assert cluster.calls.total() <= 2 * usual_calls  # The regular search also sees the ready queues.
        await shop.control(cluster, resume_queue)
        shop.gates["held child"].set()
        await results(run)
    assert len(shop.began) == len(set(shop.began)) == 7


@virtual
async def test_a_pivot_is_recorded_even_if_a_pause_ends_just_before_it_begins() -> None:
    shop = Shop("default")

    async def wait(name: str) -> None:
        shop.began.append(name)
        await shop.gates[name].wait()

    def charge() -> None:
        shop.began.append("charge")

    @shop.app.workflow
    async def pay() -> None:
        await step(wait, "before", key="only")
        await step(charge, pivot=True, key="only")
        raise DeclinedError

    async with FaultyCluster(shop.app) as cluster:
        run = await pay.start()
        await eventually(lambda: shop.began)
        await shop.control(cluster, pause_queue)
        cluster.once("/pay/", ("slow", 2))
        shop.gates["before"].set()
        await asyncio.sleep(1)
        await shop.control(cluster, resume_queue)
        await until_status(run, "parked", "failed")
        assert (await run.status()).status == "parked"
    assert shop.began == ["before", "charge"]


@pytest.mark.parametrize(("missed", "made_up"), [("skip", 0), ("latest", 1), ("all", 4)])
@virtual
async def test_ticks_during_a_pause_of_everything_follow_their_policy(missed: Any, made_up: int) -> None:
    shop = Shop("mail")
    policy = SchedulePolicy(missed=missed, overlap="queue", grace_s=2)
    stored = shop.app.schedules(shop.task)

    @shop.app.every(10, policy=policy)
    async def declared() -> None:
        shop.began.append("declared")

    async with Cluster(shop.app, nodes=1) as cluster:
        await stored.add("one", "stored", every_s=10, policy=policy)
        await asyncio.sleep(14 - cluster.nodes[0]._clock.time() % 10)
        await pause_queue(cluster.nodes[0].runtime, all_=True)
        shop.began.clear()
        await asyncio.sleep(20)
        await cluster.stop(0)
        node = await cluster.add()
        await asyncio.sleep(20)
        assert shop.began == []
        assert await shop.app.runs(status="queued").count() == 0
        await resume_queue(node.runtime, all_=True)
        await asyncio.sleep(4)
        assert Counter(shop.began) == Counter(declared=made_up, stored=made_up)
        await asyncio.sleep(4)
        assert Counter(shop.began) == Counter(declared=made_up + 1, stored=made_up + 1)


@pytest.mark.ci
async def test_controls_are_copied_and_apply_to_the_first_node(engine_url: str, tmp_path: Path) -> None:
    shop = Shop("default")
    original = f"sqlite:///{tmp_path}/original.db"
    async with shop.app.connect(original) as connection:
        await shop.task.options(id="old").start("old")
        await set_queue(connection.runtime, "default", concurrency=2)
        await pause_queue(connection.runtime, all_=True)
    await copy_data(shop.app, NodeConfig(engine=original), engine_url)
    async with running(shop.app, engine_url):
        cancelled = await shop.task.start("cancelled")
        await cancelled.cancel()
        await until_status(cancelled, "cancelled")
        assert shop.began == []
        async with shop.app.connect(engine_url) as connection:
            await resume_queue(connection.runtime, all_=True)
        await results(shop.task.handle("old"))
        assert await shop.peak_of_a_burst(2) == 2
