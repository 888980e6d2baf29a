"""Callers that do not know a split keep using its map, some over slow links, while it is spread."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from msgspec.structs import replace
from mutation import mutate

from coterie import App, Outcome, Transaction, Unavailable
from coterie.errors import InvalidConfiguration
from coterie.gateway.admin.splits import find_split, rebalance_split
from coterie.kernel import Runtime
from coterie.node import NodeConfig, connect
from coterie.state.strong import layout
from coterie.state.strong.layout import Layout
from coterie.state.strong.splits import records
from coterie.state.strong.splits.block import SplitBlock
from coterie.state.strong.splits.routing import Routing
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import open_ports
from coterie.testing.simulation.standin import StandIn


class Program:
    """A version of the program, in which the split has these maps."""

    def __init__(self, engines: list[StandIn], *split_maps: str) -> None:
        records.PARTITIONS = 2  # Each universe has a process of its own.
        self.app, self.engines = App("shop"), engines
        split = self.app.split("customers") if split_maps else None
        self.orders, self.receipts, _ = (
            self.app.map(name, int, split=split if name in split_maps else None)
            for name in ("orders", "receipts", "credit")
        )
        self.config = NodeConfig(store="customers=memory://a" if split else "", tracing="off")

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[Runtime]:
        async with open_ports(self.engines[0]) as ports:
            given = replace(ports, shards={"memory://a": self.engines[1].open().store})
            async with connect(self.app, config=self.config, ports=given) as caller:
                yield caller.runtime

    async def write(self, outcomes: dict[str, Outcome | None], mark: str, after_s: float = 0) -> None:
        @self.app.transactional
        async def place(txn: Transaction, key: str) -> None:
            txn.put(self.orders, key, 1)
            txn.put(self.receipts, key, 1)

        async with self.opened():
            await asyncio.sleep(after_s)
            for _ in range(50):
                outcomes[key := f"{len(outcomes)}{mark}"] = None
                try:
                    await (place(key) if mark else self.orders.put(key, 1))
                except Unavailable as error:
                    outcomes[key] = error.outcome
                await asyncio.sleep(0.1)

    async def judge(self, outcomes: dict[str, Outcome | None]) -> None:
        async with self.opened():
            orders = {item.key async for item in self.orders.scan()}
            receipts = {item.key async for item in self.receipts.scan()}
        for key, outcome in outcomes.items():
            assert outcome is Outcome.UNKNOWN or (key in orders) == (outcome is None), f"{key}: {outcome}"
        assert receipts == {key for key in orders if "!" in key}, "half a commit"


async def split(world: World, engines: list[StandIn]) -> None:
    """A map with entries is split."""
    old, new, outcomes = Program(engines), Program(engines, "orders"), dict[str, Outcome | None]()
    async with old.opened():
        await old.orders.put("first", 1)

    async def read(scan: bool) -> None:
        async with old.opened():
            for _ in range(30):
                with suppress(Unavailable):
                    assert await (anext(old.orders.scan("first"), 0) if scan else old.orders.get("first"))
                await asyncio.sleep(0.2)

    async def watch(prefix: str) -> None:
        async with old.opened():
            with suppress(Unavailable):
                async for change in old.orders.watch(prefix):
                    assert not change.deleted
            ended.append(prefix)

    ended: list[str] = []
    hosts: dict[str, Any] = {f"writer-{n}": (old.write, outcomes, "!" * (n % 2)) for n in range(4)}
    hosts |= {"getter": (read, False), "scanner": (read, True), "busy": (watch, ""), "quiet": (watch, "x")}
    for name, work in hosts.items():
        await world.start(name, *work)
    await asyncio.sleep(1 + random.random())
    for name in random.sample(list(hosts), 4):  # What they send or receive arrives after the move.
        world.link(name, "main", latency_s=(1.5, 1.6))
    await asyncio.sleep(0.1)
    for name in hosts:
        world.link(name, "main", latency_s=(0.001, 0.002))
    async with new.opened() as runtime:
        await rebalance_split(runtime, "customers")
        assert await runtime.block(SplitBlock).move(find_split(runtime, "customers"))
    await asyncio.sleep(40)
    world.check_processes()
    assert len(ended) == 2, "a watch stays silent"
    await new.judge(outcomes)


async def join(world: World, engines: list[StandIn]) -> None:
    """An empty map joins a spread split at about the time of its first write."""
    old, new = Program(engines, "credit"), Program(engines, "credit", "orders")
    outcomes: dict[str, Outcome | None] = {}
    async with old.opened():
        await world.start("writer", old.write, outcomes, random.choice(("", "!")), 1.3)
        await asyncio.sleep(1)
        await old.orders.get("renews the lease")

        async def upgrade() -> None:
            with suppress(InvalidConfiguration):
                async with new.opened():
                    pass

        await world.start("new", upgrade)
        await asyncio.sleep(random.random())
        with suppress(Unavailable):
            await old.orders.put("early", 1)
            outcomes["early"] = None
    await asyncio.sleep(10)
    world.check_processes()
    assert list(outcomes.values())[-1] is None, "the old program can no longer write"
    await old.judge(outcomes)


MUTANTS = {
    "nobody waits for leases": ("split", Layout.announce, "self._lease_s * _DRIFT", "0"),
    "commits skip the check": ("split", Layout.commit, "(*sent.checks, seen)", "sent.checks"),
    "transactions rely on the lease": ("split", Layout.commit, "writes < 2", "True"),
    "late writes are acknowledged": ("split", Layout.commit, "self._now() >= expires_at", "False"),
    "late reads are trusted": ("split", Layout._validate, "self._now() >= self._expires_at", "False"),
    "watches report the cleanup": ("split", layout._FencedWatch.__anext__, "change.value is None", "False"),
    "quiet watches stay open": ("split", Layout._follow, "list(self._watches)", "()"),
    "a map joins unannounced": ("join", Routing._add_maps, "announce(added)", "refresh()"),
    "a failed join keeps its tag": ("join", Routing._add_maps, "withdraw(added", "withdraw({}"),
}


def scenario(name: str, mutant: str) -> Any:
    async def run(world: World) -> None:
        if mutant:
            mutate(*MUTANTS[mutant][1:])
        engines = [StandIn(world, each) for each in ("main", "a")]
        for engine in engines:
            await engine.start()
        await {"split": split, "join": join}[name](world, engines)

    return run
