"""A host loses power at the commit that the seed names, and starts again: `rekey` and exported calls.

Each scenario returns the number of commits. With the seed 0, nobody dies.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from coterie import App, CoterieError, Transaction, idempotency_key, idempotent
from coterie.access import EncryptionKeys, Role, principal
from coterie.engines.memory.watches import MemoryWatch
from coterie.errors import Unavailable
from coterie.kernel import Runtime
from coterie.node import NodeConfig, connect
from coterie.ports.store import Batch
from coterie.security.rekey import rekey
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import open_ports, run_node
from coterie.testing.simulation.standin import StandIn

OLD, NEW = "o" * 32, "n" * 32


class Killer(MemoryWatch):
    """Counts the commits of the app `shop`. The victim dies before it learns of the chosen one."""

    def __init__(self, engine: StandIn, victim: str) -> None:
        super().__init__(engine.memory.store, "shop/")
        self.world, self.victim, self.commits = engine.world, victim, 0
        engine.memory.store.follow(self)

    def offer(self, batch: Batch) -> None:
        self.commits += 1
        if self.commits == self.world.tape.seed:
            self.world.later(0, self.strike)

    def strike(self) -> None:
        self.world.crash(self.victim)
        self.world.restart(self.victim)


@asynccontextmanager
async def opened(engine: StandIn, app: App) -> AsyncIterator[Runtime]:
    config = NodeConfig(http="off")
    async with open_ports(engine) as ports, connect(app, config=config, ports=ports) as connection:
        yield connection.runtime


async def retried(call: Callable[[], Awaitable[Any]], error: type[Exception] = Unavailable) -> Any:
    for _ in range(20):
        with suppress(error):
            return await call()
        await asyncio.sleep(1)
    return await call()


async def rekeying(world: World, engine: StandIn, victim: str) -> Killer:
    """After an interrupted and repeated `rekey`, the new key alone reads every value. No write is lost."""

    def program(*keys: str) -> App:
        app = App("shop")
        app.map("notes", int, encrypt=EncryptionKeys(*keys))
        return app

    async def operator() -> None:
        async with opened(engine, program(NEW, OLD)) as runtime:
            await rekey(runtime)

    async with opened(engine, app := program(OLD)):
        for key in "abcdef":
            await app.maps["notes"].put(key, 0)
    killer = Killer(engine, victim)
    async with opened(engine, app := program(NEW, OLD)):
        scan = engine.memory.store.scan

        async def scan_and_race(prefix: str, **options: Any) -> Any:
            page = await scan(prefix, **options)
            if prefix.startswith("shop/map/") and not scanned.is_set():
                scanned.set()
                await asyncio.sleep(0.5)
            return page

        engine.memory.store.scan, scanned = scan_and_race, asyncio.Event()
        await world.start("operator", operator)
        await scanned.wait()
        await app.maps["notes"].put("b", 1)
        await app.maps["notes"].delete("f")
        await asyncio.sleep(30)
    async with opened(engine, app := program(NEW)):
        found = {item.key: item.value async for item in app.maps["notes"].scan()}
    assert found == {"a": 0, "b": 1, "c": 0, "d": 0, "e": 0}, found
    return killer


async def exporting(world: World, engine: StandIn, victim: str) -> Killer:
    """Two apps call an export with the same idempotency key. Each is charged once, under its own name."""
    shop = App("shop")
    charges = shop.map("charges", int)

    @shop.transactional
    async def book(txn: Transaction) -> str:
        txn.put(charges, who := str(principal()), await txn.get(charges, who, 0) + 1)
        return who

    @shop.service(export="1.0", allow=shop.grant(Role("partner"), to=["app:*"]))
    class Billing:
        @idempotent
        async def charge(self) -> str:
            return await book()

    await world.start("provider", run_node, engine, shop)
    await asyncio.sleep(3)
    killer = Killer(engine, victim)
    for app in (App("web"), App("blog")):
        billing = app.client(Billing, app="shop", version="1.0")
        async with opened(engine, app):
            with idempotency_key("once"):
                assert await retried(billing.charge, CoterieError) == f"app:{app.name}"
    async with opened(engine, shop):
        assert {item.key: item.value async for item in charges.scan()} == {"app:web": 1, "app:blog": 1}
    return killer


SCENARIOS = {"operator": rekeying, "provider": exporting}


def dying(victim: str) -> Any:
    async def scenario(world: World) -> int:
        engine = StandIn(world)
        await engine.start()
        return (await SCENARIOS[victim](world, engine, victim)).commits

    return scenario
