"""An edge calls the centre's services and actors over its one connection."""

import asyncio

import pytest
from edge_kit import GATES, Halls, SoldOut, Tally, Vault, app, counts, inbox, office, resync, until

from coterie import Principal, acting_as, deadline
from coterie._core.node import connect
from coterie.errors import (
    Conflict,
    DeadlineExceeded,
    Outcome,
    PermissionDenied,
    RemoteError,
    TooLarge,
    Unavailable,
    Unsupported,
)
from coterie.replicated.edge.centre_block import CentreBlock
from coterie.services import client, idempotency_key


async def test_calls_run_in_the_centre_under_its_rules() -> None:
    async with Halls(2, api_keys=True, max_body_bytes=1000) as c:
        edge = await c.sensor("a", "")
        with c.on(edge):
            assert await office.where() == (edge.edge.status().centre, "service:a")
            assert (
                await asyncio.gather(*(client(app, Tally).for_key(str(n)).add() for n in range(40)))
                == [1] * 40
            )
            with pytest.raises(SoldOut) as declared:
                await office.fail(declared=True)
            assert declared.value.left == 3
            with pytest.raises(RemoteError, match="internal error of the centre") as bug:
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
                await edge.edge.sync()
                with idempotency_key("naïve"):
                    assert await office.order("a/1") == 1
        assert await client(app, Tally).for_key("7").add() == 2


async def test_a_slow_call_delays_nothing_and_outcomes_are_true() -> None:
    GATES.clear()
    async with Halls() as c:
        edge = await c.add_edge("a", "counts")
        await edge.edge.sync()
        with c.on(edge):
            slow = asyncio.create_task(office.wait("cut"))
            await until(lambda: "cut" in GATES)
            await counts.put("a/1", 1, durable=True)
            with pytest.raises(DeadlineExceeded), deadline(0.05):
                await office.wait("late")
            await edge.edge.sleep()
            with pytest.raises(Unavailable) as cut:
                await slow
            for _ in range(50):  # Enough to open a circuit breaker.
                with pytest.raises(Unavailable, match="this edge is offline") as offline:
                    await office.where()
            assert (cut.value.outcome, offline.value.outcome) == (Outcome.UNKNOWN, Outcome.NOT_APPLIED)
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
        await edge.edge.sleep()
        with c.on(edge):
            assert (await office.where())[0] == "a"
            for _ in range(2):
                with idempotency_key("k"):
                    await office.count("a/1")
            assert (await counts.get("a/1")).value == 1
        async with connect(app, config=edge.config):
            with pytest.raises(Unsupported, match="hosts no actors"):
                await client(app, Tally).for_key("k").add()


async def test_an_edge_that_may_only_write_learns_that_a_key_exists() -> None:
    async with Halls(api_keys=True) as c:
        with c.on(await c.sensor("a", "")):
            await inbox.put("a/1", 1, expect=0)
            with pytest.raises(Conflict, match="exists"):
                await inbox.put("a/1", 2, expect=0)
