"""A node keeps coming and going: nothing is lost, the load stays bounded, and the doctor says why."""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial

import pytest
from msgspec.structs import replace

from coterie import App, CoterieError, sleep, step
from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.node import NodeConfig, Ports, connect
from coterie._ops.doctor.diagnosis import Finding
from coterie._ops.doctor.doctor import doctor
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing.simulation import World, run
from coterie.testing.simulation.nodes import HostWatcher, open_ports, run_node
from coterie.testing.simulation.standin import StandIn

pytestmark = pytest.mark.nightly

FLAPS, SHELVES = 6, 8
BRIEF_S, LONG_S, BACK_S = 0.7, 5.0, 2.0
"""A brief absence gets a node suspected; a long one outlasts its lease."""
PIECES = "call", "event", "workflow", "task"
PEERS = {"a", "c", "customer"}

app = App("shop")
counts, orders = app.map("counts", int), Topic(app, "orders", str, key=str)


async def count(piece: str) -> None:
    await counts.update(piece, lambda count: count + 1, default=0)
    await asyncio.sleep(0.3)


orders.subscribe(group="counting")(count)
mail = app.task(count)


@app.workflow
async def ship(piece: str) -> None:
    await sleep(1)
    await step(count, piece)


@actor(app)
class Shelf(Actor[int]):
    async def take(self, amount: int) -> int:
        self.state += amount
        return self.state


@service(app)
class Shop:
    @idempotent
    async def order(self, number: int) -> None:
        await count(f"call {number}")
        await orders.publish(f"event {number}")
        await ship.start(f"workflow {number}")
        await mail.start(f"task {number}")
        await client(app, Shelf).for_key(str(number % SHELVES)).take(1)


async def insist(number: int) -> None:
    """Repeat an order until it is confirmed."""
    while True:
        with suppress(CoterieError), idempotency_key(f"order {number}"):
            return await client(app, Shop).order(number)
        await asyncio.sleep(1)


def take_away(world: World, how: str) -> Callable[[], object]:
    """Do something to the node b, and return what ends that."""
    if how == "killed":
        world.kill("b")
        return partial(world.restart, "b")
    if how == "paused":
        world.pause("b")
        return partial(world.resume, "b")
    if how == "left alone":
        return lambda: None
    others = {"without engine": {"engine"}, "without peers": PEERS, "cut off": {"engine", *PEERS}}
    return partial(world.heal, world.partition({"b"}, others[how]))


@dataclass
class Counted:
    """A port that counts how often it is used."""

    port: object
    uses: Counter[str]

    def __getattr__(self, name: str) -> object:
        found = getattr(self.port, name)
        self.uses[name] += callable(found)
        return found


@dataclass
class Seen:
    """What has happened. A load is the number of operations that all nodes ask of the engine in a second."""

    loads: list[float] = field(default_factory=list)
    """During each flap."""
    load_at_rest: float = 0
    findings: list[Finding] = field(default_factory=list)
    orders: int = 0
    effects: list[int] = field(default_factory=list)
    """How often each piece of each order was done."""
    taken: int = 0


def flap(how: str, away_s: float) -> Seen:
    seen, uses = Seen(), Counter[str]()

    async def load_within(seconds: float) -> float:
        uses.clear()
        await asyncio.sleep(seconds)
        return uses.total() / seconds

    async def order_for_ever(placed: list[asyncio.Task[None]]) -> None:
        while True:
            placed.append(asyncio.create_task(insist(len(placed))))
            await asyncio.sleep(0.5)

    async def customer(world: World, engine: StandIn) -> None:
        async with open_ports(engine) as ports, connect(app, config=NodeConfig(), ports=ports) as connection:
            TIMEOUT_S.set(6.0)
            placed = list[asyncio.Task[None]]()
            ordering = asyncio.create_task(order_for_ever(placed))
            for _ in range(FLAPS):
                world.later(away_s, take_away(world, how))
                seen.loads.append(await load_within(away_s + BACK_S))
            ordering.cancel()
            seen.findings = (await doctor(connection.runtime)).findings
            await asyncio.wait_for(asyncio.gather(*placed), 60)
            await asyncio.sleep(10)
            seen.orders, seen.load_at_rest = len(placed), await load_within(10)
            seen.effects = [await counts.get(f"{each} {n}", 0) for each in PIECES for n in range(seen.orders)]
            seen.taken = sum([await client(app, Shelf).for_key(str(n)).take(0) for n in range(SHELVES)])

    def counted(ports: Ports) -> Ports:
        return replace(ports, store=Counted(ports.store, uses), log=Counted(ports.log, uses))

    async def main(world: World) -> None:
        engine = StandIn(world)
        await engine.start()
        for name in "abc":
            await world.start(name, lambda: run_node(engine, app, watch=HostWatcher(ports=counted)))
        await asyncio.sleep(3)
        await world.start("customer", customer, world, engine)
        await world.wait("customer")

    run(main)
    return seen


@cache
def undisturbed() -> Seen:
    return flap("left alone", LONG_S)


def check_effects(seen: Seen) -> None:
    assert (set(seen.effects), seen.taken) == ({1}, seen.orders)


@pytest.mark.parametrize(
    ("how", "away_s", "check", "summary"),
    [
        ("killed", BRIEF_S, "crash_loop", "b has died 6 times"),
        ("killed", LONG_S, "crash_loop", "b has died 6 times"),
        ("paused", BRIEF_S, "", ""),
        ("paused", LONG_S, "node_flapping", "b has lost its lease 6 times"),
        ("without engine", LONG_S, "engine_was_away", "b could not reach the engine"),
        ("without peers", LONG_S, "node_flapping", "b has repeatedly failed to respond to a and c"),
        ("cut off", LONG_S, "engine_was_away", "b could not reach the engine"),
    ],
)
def test_a_flapping_node_loses_nothing_adds_a_bounded_load_and_is_named(
    how: str, away_s: float, check: str, summary: str
) -> None:
    seen, usual = flap(how, away_s), undisturbed()
    check_effects(seen)

    assert max(seen.loads) < 3 * max(usual.loads)
    assert sum(seen.loads[-2:]) < 1.2 * sum(seen.loads[1:3]), "the load grows with each flap"
    assert seen.load_at_rest < 1.2 * usual.load_at_rest

    assert [each.check for each in seen.findings] == ([check] if check else []), seen.findings
    assert all(summary in each.summary and each.urgency != "healing" for each in seen.findings)
