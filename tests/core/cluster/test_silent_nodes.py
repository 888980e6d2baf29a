"""With default settings, runs move after 30 s of silence, and an outage of the engine does not count."""

import asyncio
import threading

import pytest
from virtual import FaultyCluster, until, virtual

from coterie import App, NodeConfig, Task, Tick

DEFAULT_LEASE_S = NodeConfig().lease_s


def cut_off(cluster: FaultyCluster, index: int, seconds: float) -> None:
    cluster.frozen[cluster.nodes[index].name] = asyncio.get_running_loop().time() + seconds


@pytest.fixture(params=["without peers", "with peers"])
def app(request: pytest.FixtureRequest) -> App:
    app = App("jobs")
    if request.param == "with peers":  # The core's tests also run in a copy that has no extensions.
        app.use(pytest.importorskip("coterie.peers").PeersBlock)
    return app


def endless_task(app: App, attempts: list[None]) -> Task[[], None]:
    @app.task
    async def export() -> None:
        attempts.append(None)
        await asyncio.Event().wait()

    return export


@virtual
async def test_a_run_moves_after_30_seconds_of_silence(app: App) -> None:
    attempts: list[None] = []
    export = endless_task(app, attempts)
    async with FaultyCluster(app, nodes=2, lease_s=DEFAULT_LEASE_S) as cluster:
        await export.start()  # It begins on the first node.
        await asyncio.sleep(38)
        cut_off(cluster, 0, 35)
        await asyncio.sleep(26)
        assert len(attempts) == 1
        await asyncio.sleep(6)
        assert len(attempts) == 2


@pytest.mark.parametrize("outage_s", [20, 45])
@virtual
async def test_after_an_outage_a_node_gets_its_full_time_again(app: App, outage_s: int) -> None:
    attempts: list[None] = []
    export = endless_task(app, attempts)
    async with FaultyCluster(app, nodes=2, lease_s=DEFAULT_LEASE_S) as cluster:
        await export.start()
        await asyncio.sleep(35)
        cut_off(cluster, 0, outage_s + 25)
        cut_off(cluster, 1, outage_s)
        await asyncio.sleep(outage_s)
        await cluster.add()  # This node knows nothing of the outage.
        await asyncio.sleep(40)
    assert len(attempts) == 1


@virtual
async def test_a_node_that_does_not_return_from_an_outage_loses_its_run(app: App) -> None:
    attempts: list[None] = []
    export = endless_task(app, attempts)
    async with FaultyCluster(app, nodes=2, lease_s=DEFAULT_LEASE_S) as cluster:
        await export.start()
        cut_off(cluster, 0, 85)
        cut_off(cluster, 1, 45)
        await until(lambda: len(attempts) == 2, within_s=80)


@virtual
async def test_the_runs_of_a_node_that_has_stopped_move_at_once(app: App) -> None:
    attempts: list[None] = []
    export = endless_task(app, attempts)
    async with FaultyCluster(app, nodes=1, lease_s=DEFAULT_LEASE_S) as cluster:
        await export.start()
        await until(lambda: attempts)
        await cluster.stop(0)
        await cluster.add()
        await until(lambda: len(attempts) == 2, within_s=1)


@virtual
async def test_a_silent_leader_is_replaced_after_30_seconds() -> None:
    app = App("jobs")
    terms: list[None] = []

    @app.leader("relay")
    async def relay(_lease: object) -> None:
        terms.append(None)
        await asyncio.Event().wait()

    async with FaultyCluster(app, nodes=1, lease_s=DEFAULT_LEASE_S) as cluster:
        await until(lambda: terms)
        await cluster.add()
        cut_off(cluster, 0, 60)
        await asyncio.sleep(26)
        assert len(terms) == 1
        await until(lambda: len(terms) == 2, within_s=6)


@virtual
async def test_a_tick_outlasts_the_lease_of_its_node() -> None:
    app = App("jobs")
    reports = app.map("reports", str)
    attempts: list[None] = []

    @app.cron("0 3 * * *")
    async def report(tick: Tick) -> None:
        attempts.append(None)
        cut_off(cluster, 0, 40)
        await asyncio.sleep(40)
        await reports.put("daily", "sent", fence=tick)

    async with FaultyCluster(app, nodes=1, lease_s=DEFAULT_LEASE_S) as cluster:
        await report.trigger()
        await until(lambda: reports.get("daily"))
    assert len(attempts) == 1


@virtual
async def test_a_node_that_keeps_stalling_still_takes_over_in_the_end() -> None:
    app = App("jobs")
    attempts: list[None] = []
    export = endless_task(app, attempts)
    async with FaultyCluster(app, nodes=2, lease_s=DEFAULT_LEASE_S) as cluster:
        await export.start()
        cut_off(cluster, 0, 240)
        for _ in range(6):
            cut_off(cluster, 1, 19)
            await asyncio.sleep(39)
        assert len(attempts) == 2


@virtual
async def test_a_thread_that_outlasts_the_drain_delays_its_run_only_by_a_few_seconds(app: App) -> None:
    attempts: list[None] = []
    may_end = threading.Event()

    @app.task
    def export() -> None:
        attempts.append(None)
        may_end.wait()

    async with FaultyCluster(app, nodes=2, lease_s=DEFAULT_LEASE_S) as cluster:
        await export.start()
        try:
            await until(lambda: attempts)
            await cluster.stop(0)
            await asyncio.sleep(2)
            assert len(attempts) == 1
            await until(lambda: len(attempts) == 2, within_s=2)
        finally:
            may_end.set()
