"""An undeclared exception leaves one line with its traceback, on the node where it happened."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import httpx
import pytest

from coterie import App, Retry, services, step
from coterie._core.node import NodeConfig, connect
from coterie._core.ports.context import CURRENT, current
from coterie._core.telemetry.tracing import trace_ids
from coterie._ops.admin.logs import errors, log_levels, set_log_level
from coterie.errors import InvalidArgument, NotFound, RemoteError
from coterie.events import Topic
from coterie.services import idempotent, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("bugs")
raised: list[str] = []
"""The node of each exception, by the program's own account."""


async def bug() -> int:
    raised.append(current().node)
    raise KeyError(f"bug {len(raised)}")


@app.error(status=409)
class SoldOut(Exception): ...


@service(app)
class Bugs:
    async def plain(self) -> int:
        return await bug()

    @idempotent
    async def keyed(self) -> int:
        return await bug()

    async def nested(self) -> int:
        return await bugs.plain()

    async def stream(self) -> AsyncIterator[int]:
        yield 1
        yield await bug()

    async def cancelled(self) -> int:
        raised.append(current().node)
        raise asyncio.CancelledError

    async def declared(self) -> int:
        raise SoldOut


bugs = services.client(app, Bugs)


@pytest.fixture(autouse=True)
def _forget() -> None:
    raised.clear()


def tracebacks(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [vars(each)["coterie_node"] for each in caplog.records if each.exc_info]


async def call(method: str) -> None:
    with suppress(RemoteError, SoldOut):
        _ = [each async for each in bugs.stream()] if method == "stream" else await getattr(bugs, method)()


@pytest.mark.parametrize("method", ["plain", "keyed", "nested", "stream", "cancelled", "declared"])
@pytest.mark.parametrize("way", ["local", "remote", "mounted"])
async def test_an_error_is_logged_once_however_the_method_is_called(
    way: str, method: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        if way == "local":
            await call(method)
        elif way == "remote":
            async with connect(app, config=NodeConfig(), ports=cluster.nodes[0].runtime.ports):
                await call(method)
        else:
            async with httpx.AsyncClient(transport=httpx.ASGITransport(app.asgi())) as client:
                await client.post(
                    f"http://localhost/Bugs/{method}", json={}, headers={"idempotency-key": "k"}
                )
    assert tracebacks(caplog) == raised == ([] if method == "declared" else ["bugs-1"])
    assert len([each for each in caplog.records if each.levelno >= logging.ERROR]) == len(raised)


@pytest.mark.parametrize("through_service", [False, True])
@pytest.mark.parametrize("way", ["handler", "step", "job", "leader"])
@pytest.mark.usefixtures("spans")
async def test_an_error_of_background_work_is_logged_once(
    way: str, through_service: bool, caplog: pytest.LogCaptureFixture
) -> None:
    own, twice = App("background"), Retry(attempts=2, base_s=0.001)

    @service(own)
    class Inner:
        async def fail(self) -> int:
            return await bug()

    inner, events = services.client(own, Inner), Topic(own, "events", int, partitions=1)

    traces: list[str] = []

    async def work(_: int) -> None:
        if len(raised) < 2:
            traces.append(trace_ids().trace_id)
            await (inner.fail() if through_service else bug())

    @own.workflow
    async def flow() -> None:
        await step(work, 1, retry=twice, key="only")

    declare: dict[str, Any] = {
        "handler": events.subscribe(group="group", retry=twice),
        "job": own.every(0.1),
        "leader": own.leader("boss"),
    }
    declare.get(way, id)(work)
    async with Cluster(own, nodes=2, lease_s=60):
        await (flow.start() if way == "step" else events.publish(1))
        while "bug 2" not in caplog.text:
            await asyncio.sleep(0.01)
    assert tracebacks(caplog) == raised
    logged = [vars(each)["coterie_trace_id"] for each in caplog.records if each.exc_info]
    assert all(trace in {"", line} for trace, line in zip(traces, logged, strict=True))


async def test_errors_are_grouped_across_nodes() -> None:
    async with Cluster(app, nodes=3, lease_s=60) as cluster:
        for index in (0, 1, 1):
            CURRENT.set(cluster.nodes[index]._call)
            await call("plain")
        await asyncio.to_thread(logging.getLogger("shop").error, "the program's own line")
        await cluster.kill(2)
        found = await errors(cluster.nodes[0].runtime)
        own, group = found.groups
        assert (own.type, own.message, own.nodes) == ("", "the program's own line", {"bugs-2": 1})
        assert (group.type, group.count, group.nodes) == ("KeyError", 3, {"bugs-1": 1, "bugs-2": 2})
        assert group.where.endswith(" in bug")
        assert "raise KeyError" in group.traceback
        assert found.silent == ["bugs-3"]
        assert not (await errors(cluster.nodes[0].runtime, since_s=1e-9)).groups


async def test_a_changed_log_level_expires_by_itself_and_with_its_node() -> None:
    logger = logging.getLogger("shop.levels")
    async with Cluster(app, nodes=2, lease_s=60) as cluster:
        runtime = cluster.nodes[0].runtime
        while len((await log_levels(runtime)).nodes) < 2:
            await asyncio.sleep(0.01)
        changed = await set_log_level(runtime, "shop.levels=debug", for_s=0.01)
        assert [each.levels for each in changed.nodes] == ["warning,shop.levels=debug"] * 2
        while any(each.until for each in (await log_levels(runtime)).nodes):
            await asyncio.sleep(0.01)
        assert not logger.level
        with pytest.raises(NotFound, match="nobody"):
            await set_log_level(runtime, "info", node="nobody")
        with pytest.raises(InvalidArgument, match="audit"):
            await set_log_level(runtime, "coterie.audit=error")
        await set_log_level(runtime, "shop.levels=info", node="bugs-2")
        assert logger.level == logging.INFO
    assert not logger.level
