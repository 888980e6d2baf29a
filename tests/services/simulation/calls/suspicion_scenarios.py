"""Callers avoid a node that is gone, long before its lease ends."""

import asyncio

from peers.simulation.detection.detection_scenarios import calling, cluster

from coterie import App, CoterieError, deadline
from coterie._core.ports.context import current
from coterie.services import client, service
from coterie.testing.simulation import Violation, World

app = App("watched")


@service(app)
class Where:
    async def here(self) -> str:
        return current().node


where = client(app, Where)


async def notices(world: World, fault: str) -> list[str]:
    """After 2.5 s nobody is bothered by a dead or frozen node whose lease lasts for an hour.

    The caller has made no call since, so that it has not learned of it by its own failures.
    """
    engine = await cluster(world, app, lease_s=3600)
    answered: list[str] = []

    async def caller() -> None:
        async with calling(engine, app):
            await where.here()
            world.kill("b") if fault == "kill" else world.pause("b", 60.0)
            await asyncio.sleep(2.5)
            for _ in range(40):
                try:
                    with deadline(0.5):
                        answered.append(await where.here())
                except CoterieError as error:
                    raise Violation(f"a call went to the node that is gone: {error}") from error

    await world.start("caller", caller)
    await world.wait("caller")
    world.check_processes()
    if "b" in answered or len(set(answered)) < 2:
        raise Violation(f"answered by {sorted(set(answered))}")
    return sorted(set(answered))


async def a_killed_node(world: World) -> list[str]:
    return await notices(world, "kill")


async def a_frozen_node(world: World) -> list[str]:
    return await notices(world, "pause")
