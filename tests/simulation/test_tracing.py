"""Under faults, work stays in the trace of the request that caused it, and a seed repeats every id."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

import pytest

from coterie import App, CoterieError, step
from coterie.kernel import NodeConfig
from coterie.node import Node
from coterie.ports.context import CURRENT, trace_ids
from coterie.testing.simulation import Request, Target, Verdict, World, explore_pinned
from coterie.testing.simulation.nodes import WIRE_PORT, open_ports
from coterie.testing.simulation.standin import StandIn

pytestmark = pytest.mark.exhaustive

NODES = ("a", "b")


def current_trace() -> str:
    return ids.trace_id if (ids := trace_ids()) else "no trace"


def program(seen: list[tuple[str, str, str]]) -> App:
    """Each request passes its trace id along as plain data. That is the oracle."""
    app = App("shop")
    sales = app.topic("sales", str, partitions=1)

    async def sell(origin: str) -> None:
        await asyncio.sleep(2)
        seen.append(("step", origin, current_trace()))
        await sales.publish(origin)

    @app.workflow
    async def order(origin: str) -> None:
        await step(sell, origin)

    @sales.subscribe(group="shipping")
    async def ship(origin: str) -> None:
        seen.append(("handler", origin, "".join(link.trace_id for link in CURRENT.get().span.data.links)))

    @app.service
    class Shop:
        async def buy(self, origin: str) -> None:
            await order.options(id=origin).start(origin)

    shop = app.client(Shop)

    @app.every(1, name="customer")
    async def customer() -> None:
        await shop.buy(current_trace())

    return app


async def traced(world: World) -> None:
    seen, engine = list[tuple[str, str, str]](), StandIn(world)

    async def serve() -> None:
        name = socket.gethostname()
        config = NodeConfig(name=name, listen=f"{name}:{WIRE_PORT}", http="off", lease_s=3, trace_sample=1)
        while True:
            async with open_ports(engine) as ports:
                with suppress(CoterieError):
                    await (node := Node(program(seen), config, ports=ports)).start()
                    await node.wait_failed()
            await asyncio.sleep(1)

    await engine.start()
    for name in NODES:
        await world.start(name, serve)
    await asyncio.sleep(5)
    async with world.storm(15.0, hosts=[*NODES, engine.name]):
        await asyncio.sleep(15.0)
    for name in NODES:
        world.revive(name)
    await asyncio.sleep(10)
    assert {where for where, _, _ in seen} == {"step", "handler"}
    for where, origin, found in seen:
        assert origin == found != "no trace", f"a {where} has lost its trace"


def test_work_stays_in_its_trace_and_a_seed_repeats_all_ids() -> None:
    requests = [Request(seed=seed) for seed in (0, 1, 2, 3, 0, 1)]
    results = list(explore_pinned(Target(f"{__file__}:traced"), requests, jobs=1))
    for result in results:
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
    assert len({each.digest for each in results}) == 4  # It covers all bytes on the network, so also the ids.
