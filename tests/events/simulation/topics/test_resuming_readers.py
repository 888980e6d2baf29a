"""Readers that disconnect and resume get each event once and in order under every fault."""

import asyncio
import random
from contextlib import suppress

import pytest

from coterie import App, CoterieError
from coterie.events import Event, Topic
from coterie.events.consuming.reading import Position
from coterie.testing.simulation import Target, UniverseRequest, Verdict, World, explore_pinned
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn

pytestmark = pytest.mark.nightly

NODES, KEYS, EVENTS = ("a", "b"), "adg", 25


async def resuming(world: World) -> None:
    app, engine = App("news"), StandIn(world)
    posts = Topic(app, "posts", tuple[str, int], key=lambda post: post[0], partitions=2)
    # Readers fall behind their cache after two events. The universe has its own process.
    pytest.MonkeyPatch().setattr("coterie.events.consuming.reading._PAGE", 2)

    async def publish(key: str) -> None:
        number = 0
        while number < EVENTS:
            with suppress(CoterieError):
                await posts.publish((key, number), id=f"{key}{number}")
                number += 1
            await asyncio.sleep(random.choice((0.01, 2.0)))

    async def read(pause_s: float) -> None:
        positions, expected = [Position(0)] * 2, dict.fromkeys(KEYS, 0)
        while min(expected.values()) < EVENTS:
            with suppress(CoterieError, TimeoutError):
                async with (
                    asyncio.timeout(random.expovariate(0.5)),
                    posts._binding().tail.reader(positions) as reader,
                ):
                    while True:
                        event = await reader.next()
                        assert isinstance(event, Event), event
                        assert event.value[1] == expected[event.key], f"{event.value} instead of {expected}"
                        expected[event.key] += 1
                        positions = list(reader.positions)
            await asyncio.sleep(random.uniform(0, pause_s))

    async def clients() -> None:
        # The idle reader keeps the cache alive.
        async with connected(engine, app), asyncio.timeout(600), posts._binding().tail.reader("latest"):
            await asyncio.gather(*map(publish, KEYS), *map(read, (0.1, 0.1, 10.0)))

    await engine.start()
    for name in NODES:
        await world.start(name, run_node, engine, app)
    await world.start("clients", clients)
    await asyncio.sleep(1)
    async with world.storm(25.0, hosts=[*NODES, engine.name]):
        await asyncio.sleep(25.0)
    for name in NODES:
        world.revive(name)
    await world.wait("clients")
    world.check_processes()


def test_readers_resume_under_faults() -> None:
    for result in explore_pinned(
        Target(f"{__file__}:resuming"), [UniverseRequest(seed=n) for n in range(12)], jobs=1
    ):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
