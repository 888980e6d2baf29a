"""A host loses power at the commit that the seed names, and starts again, during calls from other apps.

Each scenario returns the number of commits. With the seed 0, nobody dies.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from coterie import App, CoterieError, Transaction, principal
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.runtime import Runtime
from coterie._core.node import NodeConfig, connect
from coterie._core.ports.store import ChangeBatch
from coterie.access import Role, grant
from coterie.errors import Unavailable
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing.gateways.services import gateway_block
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import HostWatcher, open_ports, run_node
from coterie.testing.simulation.standin import StandIn

BLOCKS = [gateway_block("{}:8400".format, {"shop": lambda: ["provider"]})]
"""They carry the HTTP requests of other apps to the gateway of `shop`."""


class Killer(MemoryWatch):
    """Counts the commits of the app `shop`. The victim dies before it learns of the chosen one."""

    def __init__(self, engine: StandIn, victim: str) -> None:
        super().__init__(engine.memory.store, "shop/")
        self.world, self.victim, self.commits = engine.world, victim, 0
        engine.memory.store.follow(self)

    def offer(self, batch: ChangeBatch) -> None:
        self.commits += 1
        if self.commits == self.world.tape.seed:
            self.world.later(0, self.strike)

    def strike(self) -> None:
        self.world.crash(self.victim)
        self.world.restart(self.victim)


@asynccontextmanager
async def opened(engine: StandIn, app: App) -> AsyncIterator[Runtime]:
    config = NodeConfig(http="off")
    async with (
        open_ports(engine) as ports,
        connect(app, config=config, ports=ports, blocks=BLOCKS) as connection,
    ):
        yield connection.runtime


async def retried(call: Callable[[], Awaitable[Any]], error: type[Exception] = Unavailable) -> Any:
    for _ in range(20):
        with suppress(error):
            return await call()
        await asyncio.sleep(1)
    return await call()


async def providing(world: World, engine: StandIn, victim: str) -> Killer:
    """Two apps call a method with the same idempotency key. Each is charged once, under its own name."""
    shop = App("shop")
    charges = shop.map("charges", int)

    @shop.transactional
    async def book(txn: Transaction) -> str:
        txn.put(charges, who := str(principal()), await txn.get(charges, who, 0) + 1)
        return who

    @service(shop, allow=grant(shop, Role("partner"), to=["app:*"]))
    class Billing:
        @idempotent
        async def charge(self) -> str:
            return await book()

    await world.start("provider", partial(run_node, engine, shop, watch=HostWatcher(blocks=BLOCKS)))
    await asyncio.sleep(3)
    killer = Killer(engine, victim)
    for app in (App("web"), App("blog")):
        billing = client(app, Billing, app="shop")
        async with opened(engine, app):
            with idempotency_key("once"):
                assert await retried(billing.charge, CoterieError) == f"app:{app.name}"
    async with opened(engine, shop):
        assert {item.key: item.value async for item in charges.scan()} == {"app:web": 1, "app:blog": 1}
    return killer


SCENARIOS = {"provider": providing}


def dying(victim: str) -> Any:
    async def scenario(world: World) -> int:
        engine = StandIn(world)
        await engine.start()
        return (await SCENARIOS[victim](world, engine, victim)).commits

    return scenario
