"""The instances of a service."""

import asyncio
from collections.abc import Sequence

import pytest
from core.locks.coordination_place import until
from virtual import virtual

from coterie import App
from coterie.services import Instance, Instances, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@virtual
async def test_the_instances_of_a_service_are_followed() -> None:
    app = App("served")

    @service(app)
    class Shop:
        async def buy(self) -> None: ...

    shops = Instances(app, Shop)
    seen: list[Sequence[Instance]] = []

    async def follow() -> None:
        async for found in shops.watch():
            seen.append(found)  # noqa: PERF401 - it is endless

    async with Cluster(app, nodes=2, lease_s=0.5) as cluster:
        following = asyncio.create_task(follow())
        await until(lambda: len(shops.now()) == 2)
        await cluster.add()
        await until(lambda: seen and len(seen[-1]) == 3)
        gone = await cluster.kill(2)
        await until(lambda: len(seen[-1]) == 2)
        assert gone.name not in {instance.node for instance in seen[-1]}
        assert Instances(app, "Nobody").now() == []
        following.cancel()
