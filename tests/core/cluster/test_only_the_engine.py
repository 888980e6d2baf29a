"""Nodes and callers that share only the engine notice each other's work without waiting for a poll."""

import asyncio
import socket
import time
from contextlib import aclosing

import pytest
from virtual import FaultyCluster, entries, until, virtual

from coterie import App, Retry, now, receive, step
from coterie._core.system import SystemClock
from coterie.errors import Cancelled
from coterie.testing import Cluster


@pytest.mark.parametrize("after_s", [0, 1])
@virtual
async def test_an_idle_node_begins_a_callers_task_promptly(after_s: int) -> None:
    app = App("jobs")

    @app.task
    async def ping() -> None: ...

    async with FaultyCluster(app, nodes=3) as cluster, cluster.caller():
        assert [node.wire_address for node in cluster.nodes] == ["", "", ""]
        for _ in range(5):
            async with asyncio.timeout(after_s + 0.2):
                run = await ping.options(after_s=after_s).start()
                await run.result()


@virtual
async def test_a_hint_is_not_lost_on_a_node_that_hangs() -> None:
    app = App("jobs")

    @app.task
    async def ping() -> None: ...

    async with FaultyCluster(app, nodes=2, lease_s=30) as cluster, cluster.caller():
        for _ in range(10):  # Each process synchronizes its clock on first use.
            await ping()
        await asyncio.sleep(1)
        cluster.frozen["jobs-2"] = asyncio.get_running_loop().time() + 10
        for _ in range(10):
            async with asyncio.timeout(0.2):
                await ping()
            await asyncio.sleep(0.5)


@virtual
async def test_a_cancellation_reaches_the_running_task_promptly() -> None:
    app = App("jobs")
    has_begun = asyncio.Event()

    @app.task
    async def export() -> None:
        has_begun.set()
        await asyncio.Event().wait()

    async with FaultyCluster(app, nodes=2) as cluster, cluster.caller():
        run = await export.start()
        await has_begun.wait()
        await run.cancel()
        with pytest.raises(Cancelled):
            await asyncio.wait_for(run.result(), 0.2)


@virtual
async def test_a_signal_and_the_output_that_follows_arrive_promptly() -> None:
    app = App("jobs")
    city = app.signal("city", str)
    lines = app.output("lines", str)

    async def visit(name: str) -> None:
        await lines.write(name)
        await asyncio.Event().wait()

    @app.workflow
    async def tour() -> None:
        await step(visit, await receive(city), key="only")

    async with FaultyCluster(app, nodes=2, lease_s=30) as cluster, cluster.caller():
        run = await tour.start()
        await asyncio.sleep(10)
        async with asyncio.timeout(0.5), aclosing(run.read(lines)) as items:
            await run.signal(city, "Rome")
            item = await anext(items)
        assert item.value == "Rome"


@pytest.mark.parametrize("new_host", ["first", "second"])
@virtual
async def test_a_node_that_restarts_under_its_name_takes_over_its_runs_promptly(
    new_host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = App("jobs")
    has_begun = asyncio.Event()

    @app.task
    async def export() -> None:
        if not has_begun.is_set():
            has_begun.set()
            await asyncio.Event().wait()

    monkeypatch.setattr(socket, "gethostname", lambda: "first")
    async with FaultyCluster(app, nodes=1, lease_s=30) as cluster:
        run = await export.start()
        await has_begun.wait()
        dead = await cluster.kill(0)
        monkeypatch.setattr(socket, "gethostname", lambda: new_host)
        await cluster.restart(dead)
        await asyncio.wait_for(export.handle(run.id).result(), 5)


@virtual
async def test_the_status_names_a_silent_node_and_leaves_no_messages_behind() -> None:
    app = App("jobs")
    async with FaultyCluster(app, nodes=2, lease_s=30) as cluster, cluster.caller() as connection:
        cluster.frozen["jobs-2"] = asyncio.get_running_loop().time() + 5
        first, second = await connection.status()
        assert first.facts.name == "jobs-1"
        assert "timed out" in second.error
        await asyncio.sleep(10)
        assert not [entry.key for entry in await entries(cluster.store, app) if "/inbox/" in entry.key]


@virtual
async def test_a_task_waits_for_its_retry_in_the_engine_and_shows_its_error() -> None:
    app = App("jobs")
    attempts: list[None] = []

    @app.task(retry=Retry(attempts=2, base_s=60, longest_s=60), crashed="fail")
    async def webhook() -> None:
        attempts.append(None)
        if len(attempts) == 1:
            raise ConnectionError("the partner is down")

    async with FaultyCluster(app, nodes=1, lease_s=30) as cluster:
        run = await webhook.start()
        await until(lambda: attempts)
        await asyncio.sleep(1)
        status = await run.status()
        assert status.error == "ConnectionError: the partner is down"
        await cluster.replace()  # A task in the memory of this node would fail with it.
        await webhook.handle(run.id).result()
    assert len(attempts) == 2


@pytest.mark.ci
@pytest.mark.servers("postgres")
async def test_on_postgres_a_node_with_a_wrong_clock_follows_the_server(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = App("jobs")
    monkeypatch.setattr(SystemClock, "time", lambda _: time.time() + 86400)

    @app.workflow
    async def read_the_clock() -> float:
        return now().timestamp()

    async with Cluster(app, nodes=1, engine=postgres_url, lease_s=30):
        assert await read_the_clock() == pytest.approx(time.time(), abs=3600)
