"""Real nodes under faults: what is noticed before any lease ends, and what is not forgotten."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from coterie import App
from coterie._core.node import Connection, NodeConfig, NodeStatus, connect
from coterie.peers import PeersBlock
from coterie.testing.simulation import Violation, World
from coterie.testing.simulation.nodes import open_ports, run_node
from coterie.testing.simulation.standin import StandIn

NODES = ("a", "b", "c", "d")
EMPTY = App("watched")
EMPTY.use(PeersBlock)


@asynccontextmanager
async def calling(engine: StandIn, app: App) -> AsyncIterator[Connection]:
    async with open_ports(engine) as ports:
        config = NodeConfig(name=socket.gethostname(), http="off", cluster_key="the hosts of one universe")
        async with connect(app, config=config, ports=ports) as connection:
            yield connection


async def cluster(world: World, app: App, *, lease_s: float) -> StandIn:
    engine = StandIn(world)
    await engine.start()
    for name in NODES:
        await world.start(name, partial(run_node, lease_s=lease_s), engine, app)
    await asyncio.sleep(5)
    return engine


async def statuses(world: World, engine: StandIn, name: str) -> list[NodeStatus]:
    """Return what all nodes say that answer, asked from a host of that name."""
    found: list[NodeStatus] = []

    async def ask() -> None:
        async with calling(engine, EMPTY) as connection:
            found.extend(await connection.status())

    await world.start(name, ask)
    await world.wait(name)
    world.check_processes()
    return found


async def cut_off_from_the_store(world: World) -> list[str]:
    """A node that does not reach the Store is no member any more, and the others still see that it lives."""
    engine = await cluster(world, EMPTY, lease_s=3.0)
    world.partition({"b"}, {engine.name})
    await asyncio.sleep(10)
    found = await statuses(world, engine, "asks")
    seen = []
    for status in found:
        if status.member.name == "b":
            raise Violation("b is a member still")
        if status.facts is not None and status.facts.detection is not None:
            seen += [each.split()[0] for each in status.facts.detection.strangers.values()]
            if status.facts.detection.suspects:
                raise Violation(f"{status.member.name} suspects {status.facts.detection.suspects}")
    if seen != ["b"] * 3:
        raise Violation(f"b is seen by {len(seen)} of 3")
    return seen


async def weather(world: World) -> int:
    """When the faults are over, everybody is a member, is seen by all, and is suspected by nobody."""
    engine = await cluster(world, EMPTY, lease_s=3.0)
    async with world.storm(40, hosts=[*NODES, engine.name]):
        await asyncio.sleep(40)
    for attempt in range(30):
        await asyncio.sleep(2)
        found = await statuses(world, engine, f"asks-{attempt}")
        suspects = [set(s.facts.blocks["detection"]["suspects"]) for s in found if s.facts is not None]
        names = {status.member.name for status in found}
        members = {status.member.id for status in found}
        calm = not any(members & each for each in suspects)
        if names == set(NODES) and len(suspects) == len(found) == len(NODES) and calm:
            return attempt
    raise Violation(
        f"after a minute still: {[(s.member.name, s.error, s.facts and s.facts.blocks) for s in found]}"
    )
