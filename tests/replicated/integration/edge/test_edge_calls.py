"""An edge calls the centre's services and actors over HTTP."""

import asyncio
from datetime import date

import pytest
from edge_kit import GATES, Closed, Halls, SoldOut, Tally, Vault, app, counts, inbox, office, resync, until

from coterie import App, Principal, acting_as, deadline
from coterie._core.node import connect
from coterie._core.ports.context import Metadata, enter, leave
from coterie._ops.http.api_keys import ApiKeys
from coterie.errors import (
    Conflict,
    DeadlineExceeded,
    InvalidConfiguration,
    Outcome,
    PermissionDenied,
    RemoteError,
    TooLarge,
    Unavailable,
    Unsupported,
)
from coterie.replicated import EdgesBlock, edge_of
from coterie.replicated.edge.centre.block import CentreBlock
from coterie.services import client, idempotency_key
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def test_calls_run_in_the_centre_under_its_rules() -> None:
    async with Halls(2, api_keys=True, max_body_bytes=1000) as c:
        edge = await c.sensor("a", "")
        with c.on(edge):
            assert await office.where() == (edge_of(edge).status().centre, "service:a")
            assert (
                await asyncio.gather(*(client(app, Tally).for_key(str(n)).add() for n in range(40)))
                == [1] * 40
            )
            with pytest.raises(SoldOut) as declared:
                await office.fail(declared=True)
            assert declared.value.left == 3
            with pytest.raises(RemoteError, match="does not declare") as bug:
                await office.fail(declared=False)
            assert "hunter2" not in f"{bug.value} {bug.value.remote_traceback}"
            for error, call in (
                (PermissionDenied, client(app, Vault).open),
                (PermissionDenied, lambda: office.order("b/1")),
                (TooLarge, lambda: office.where("x" * 2000)),
                (TooLarge, lambda: office.where("x" * 5_000_000)),
                (Unsupported, lambda: anext(office.follow())),
            ):
                with pytest.raises(error):
                    await call()
            with acting_as(Principal("user", "eve")), pytest.raises(Unsupported, match="edge's own rights"):
                await office.where()
            for index in (0, 1):
                await c.move(edge, index)
                await edge_of(edge).sync()
                with idempotency_key("naïve"):
                    assert await office.order("a/1") == 1
        assert await client(app, Tally).for_key("7").add() == 2


async def test_values_errors_and_the_trace_survive_http() -> None:
    async with Halls(max_timeout_s=10) as c:  # That is less than the timeout of the service's policy.
        edge = await c.add_edge("a", "")
        await edge_of(edge).sync()
        with c.on(edge):
            assert await office.echo(date(2026, 1, 2), data=b"\xff") == (date(2026, 1, 2), b"\xff")
            assert await office.echo(date.min, b"a", 2) == (date.min, b"aa")
            with pytest.raises(Closed, match="until Monday"):
                await office.refuse(declared=True)
            with pytest.raises(Conflict, match="taken") as caught:
                await office.refuse(declared=False)
            assert (caught.value.hint, caught.value.outcome) == ("choose another", Outcome.NOT_APPLIED)
            inner, token = enter()
            inner.metadata = Metadata({"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"})
            try:
                assert "a" * 32 in str(await office.trace())
            finally:
                leave(inner, token)


async def test_an_app_with_only_a_strong_map_has_edges_without_services() -> None:
    small = App("small")
    limits = small.map("limits", int)
    small.use(EdgesBlock)
    async with Cluster(small, nodes=1, edge_maps="limits") as c:
        edge = await c.add_edge("a", "")
        await edge_of(edge).sync()
        with c.on(edge):
            await limits.put("k", 1)
        assert await limits.get("k") == 1
        assert "services" not in {each.name for each in edge.runtime.blocks}
        with pytest.raises(LookupError, match="not an edge node"):
            edge_of(c.nodes[0])


async def test_a_slow_call_delays_nothing_and_outcomes_are_true() -> None:
    GATES.clear()
    async with Halls() as c:
        edge = await c.add_edge("a", "counts")
        await edge_of(edge).sync()
        with c.on(edge):
            slow = asyncio.create_task(office.wait("cut"))
            await until(lambda: "cut" in GATES)
            await counts.put("a/1", 1, durable=True)
            with pytest.raises(DeadlineExceeded), deadline(0.05):
                await office.wait("late")
            node = await c.kill(0)
            with pytest.raises(Unavailable) as cut:
                await slow
            await edge_of(edge).sleep()
            for _ in range(50):  # Enough to open a circuit breaker.
                with pytest.raises(Unavailable, match="the edge is offline") as offline:
                    await office.where()
            assert (cut.value.outcome, offline.value.outcome) == (Outcome.UNKNOWN, Outcome.NOT_APPLIED)
            await c.restart(node)
            await resync(edge)
            slow = asyncio.create_task(office.wait("drained"))
        await until(lambda: "drained" in GATES)
        draining = asyncio.create_task(c.nodes[0].drain())
        await until(lambda: not c.nodes[0].runtime.block(CentreBlock).centre.serving)
        GATES["drained"].set()
        assert await slow == "drained"
        await draining


async def test_local_services_run_offline_but_actors_never_run_on_an_edge() -> None:
    async with Halls() as c:
        edge = await c.again(await c.add_edge("a", "counts"), local_services="Office")
        await edge_of(edge).sleep()
        with c.on(edge):
            assert (await office.where())[0] == "a"
            for _ in range(2):
                with idempotency_key("k"):
                    await office.count("a/1")
            assert (await counts.get("a/1")).value == 1
        with pytest.raises(InvalidConfiguration, match="no service 'Tally'"):
            await c.again(await c.add_edge("b", ""), local_services="Tally")
        async with connect(app, config=edge.config):
            with pytest.raises(Unsupported, match="hosts no actors"):
                await client(app, Tally).for_key("k").add()


async def test_a_command_does_not_take_the_private_file_of_an_edge_for_the_engine() -> None:
    async with Halls() as c:
        edge = await c.add_edge("a", "counts")
        async with connect(app, config=edge.config) as connection:
            assert len(await connection.status()) == 1
            with pytest.raises(Unsupported, match="an edge node cannot use the data"):
                await ApiKeys(connection.runtime).create(Principal("service", "b"), 60)


async def test_an_edge_that_may_only_write_learns_that_a_key_exists() -> None:
    async with Halls(api_keys=True) as c:
        with c.on(await c.sensor("a", "")):
            await inbox.put("a/1", 1, expect=0)
            with pytest.raises(Conflict, match="exists"):
                await inbox.put("a/1", 2, expect=0)
