"""Trips that are booked by workflows on nodes under every fault.

Each booking adds a word to the story of its trip, in a transaction, and so does each undoing. So the story
shows what happened, how often and in which order. Whatever happens to the nodes and the engine:

* no signal gets lost, so every trip that was started ends;
* the story of a trip is whole: all bookings, or some and their undoing backwards;
* nothing is added after the end, also not by a node that stood still meanwhile;
* the bank, which is no part of the Store, keeps the money of exactly those trips that have succeeded.
"""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from operating import check_nothing_is_left, operating

from coterie import App, CoterieError, Transaction, gather, receive, sleep, step, step_key
from coterie._ops.admin.run_details import show_run
from coterie.errors import Cancelled, Conflict
from coterie.testing.simulation import Violation, World
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn

NODES = ("a", "b", "c")
BOOKINGS = ("flight", "hotel", "car")
PROMISE = "a workflow completes or is undone"


@dataclass
class Bank:
    """An API of somebody else, which knows idempotency keys."""

    charged: dict[str, str] = field(default_factory=dict)
    """Trips by key."""
    voided: set[str] = field(default_factory=set)

    @property
    def keeps(self) -> set[str]:
        """The trips that have paid."""
        return {trip for key, trip in self.charged.items() if key not in self.voided}


async def nap(seconds: float) -> None:
    await sleep(seconds)


class Trips:
    """The program."""

    def __init__(self) -> None:
        self.bank = Bank()
        self.app = app = App("trips")
        self.stories = stories = app.map("stories", list[str])
        self.guests = app.signal("guests", int)
        self.agents = app.queue("agents", concurrency=2)
        self.started: set[str] = set()

        @app.error
        class Full(Exception):
            """There is no room."""

        self.full = Full

        async def add(txn: Transaction, trip: str, word: str) -> None:
            txn.put(stories, trip, [*(await txn.get(stories, trip) or []), word])

        @app.transactional
        async def book(txn: Transaction, trip: str, what: str) -> None:
            await asyncio.sleep(random.choice((0.0, 0.0, 0.5)))
            if what == "car" and trip.endswith("full"):
                raise Full(trip)
            await add(txn, trip, what)

        @app.transactional
        async def unbook(txn: Transaction, trip: str, what: str) -> None:
            await add(txn, trip, f"no {what}")

        async def charge(trip: str) -> None:
            self.bank.charged[step_key()] = trip
            await asyncio.sleep(random.choice((0.0, 1.0)))
            if random.random() < 0.2:
                raise TimeoutError("the bank has charged, and does not answer")

        async def refund(trip: str) -> None:
            self.bank.voided.add(step_key())

        rest = app.workflow(nap)

        @app.workflow
        async def travel(trip: str, nap_s: float) -> int:
            await step(charge, trip, undo=refund, key="only")
            for what in BOOKINGS:
                await step(book, trip, what, undo=unbook)
                await sleep(nap_s)
            if nap_s:
                return (await gather(step(rest, nap_s), sleep(2 * nap_s), receive(self.guests)))[2]
            return await receive(self.guests)

        @app.workflow
        async def listen() -> int:
            return await receive(self.guests)

        self.book, self.unbook = book, unbook
        self.travel = travel
        self.listen = listen

    async def traveller(self, engine: StandIn, number: int, count: int) -> None:
        """Start trips, cancel some, and see to the end of each."""
        async with connected(engine, self.app):
            for trip in (f"{number}-{each}-{random.choice(('free', 'full'))}" for each in range(count)):
                await self._travel(trip)

    async def _travel(self, trip: str) -> None:
        nap_s = random.choice((0.0, 0.1, 0.1, 12.0))
        cancel_after_s = random.choice((None, None, random.uniform(0, 2)))
        queue = random.choice((None, self.agents))
        self.started.add(trip)
        run = self.travel.handle(trip)
        while True:
            try:
                await self.travel.options(id=trip, queue=queue).start(trip, nap_s)
                with suppress(Conflict):  # It has ended.
                    await run.signal(self.guests, len(trip))
                if cancel_after_s is not None:
                    await asyncio.sleep(cancel_after_s)
                    await run.cancel()
                result = await run.result()
                break
            except (self.full, Cancelled) as error:
                result = type(error).__name__
                break
            except CoterieError:
                await asyncio.sleep(random.random())
        self.judge(trip, result, await self._story(trip))

    async def _story(self, trip: str) -> list[str]:
        while True:
            with suppress(CoterieError):
                return await self.stories.get(trip) or []
            await asyncio.sleep(0.1)

    def judge(self, trip: str, result: Any, story: list[str]) -> None:
        """Raise `Violation` unless the story of a trip fits its result."""
        done = [word for word in story if not word.startswith("no ")]
        undone = [f"no {word}" for word in reversed(done)]
        whole = done == list(BOOKINGS[: len(done)])
        if result == len(trip):
            fits = whole and len(done) == len(BOOKINGS) and story == done and trip in self.bank.keeps
        else:
            fits = whole and story == done + undone and trip not in self.bank.keeps
            fits = fits and (result == "Cancelled" or done == ["flight", "hotel"])
        if not fits:
            raise Violation(
                f"the trip {trip} has ended with {result!r}, and its story is {story}", promise=PROMISE
            )


async def under_faults(world: World) -> dict[str, Any]:
    """Every kind of fault; afterwards all trips end, and nothing happens any more."""
    trips, engine = Trips(), StandIn(world)
    await engine.start()
    for name in NODES:
        await world.start(name, run_node, engine, trips.app)
    travellers = [f"traveller-{number}" for number in range(4)]
    for number, name in enumerate(travellers):
        await world.start(name, trips.traveller, engine, number, 6)
    async with world.storm(30.0, hosts=[*NODES, engine.name]):
        await asyncio.sleep(30.0)
    for name in NODES:
        world.revive(name)
    try:
        async with asyncio.timeout(600):
            for name in travellers:
                await world.wait(name)
    except TimeoutError:
        raise Violation("ten minutes after the last fault a trip has not ended", promise=PROMISE) from None
    world.check_processes()
    await asyncio.sleep(60)
    async with operating(engine, trips.app) as operator:
        for trip in sorted(trips.started):
            run = await show_run(operator.runtime, trips.travel.handle(trip).path)
            ended = (
                len(trip) if run.status == "done" else "Cancelled" if run.status == "cancelled" else "Full"
            )
            trips.judge(trip, ended, await trips.stories.get(trip) or [])
    await check_nothing_is_left(engine, trips.app)
    return {"trips": len(trips.started), "paid": len(trips.bank.keeps)}


async def paused_owner(world: World) -> dict[str, Any]:
    """A run is cancelled while its node stands still. Once undone, it stays undone when the node wakes up."""
    trips, engine = Trips(), StandIn(world)

    @trips.app.transactional
    async def confirm(txn: Transaction, trip: str) -> None:
        # It reads nothing, so a node that wakes up commits before it learns that its lease is over.
        await asyncio.sleep(2)
        txn.put(trips.stories, trip, ["confirmed"])

    @trips.app.workflow
    async def fly(trip: str) -> None:
        await step(trips.book, trip, "flight", undo=trips.unbook)
        await step(confirm, trip, interruptible=True)

    await engine.start()
    for name in NODES:
        await world.start(name, run_node, engine, trips.app)

    async def client() -> None:
        async with operating(engine, trips.app) as operator:
            for trip in ("1-free", "2-free", "3-free"):
                handle = await fly.options(id=trip).start(trip)
                while not await trips.stories.get(trip):
                    await asyncio.sleep(0.01)
                owner = (await show_run(operator.runtime, handle.path)).node
                world.pause(owner, 10.0)
                await handle.cancel()
                with suppress(Cancelled):
                    await handle.result()
                await asyncio.sleep(15.0)
                trips.judge(trip, "Cancelled", await trips.stories.get(trip) or [])

    await world.start("client", client)
    await world.wait("client")
    world.check_processes()
    return {}


async def racing_signals(world: World) -> dict[str, Any]:
    """Runs get their signal at the moment at which they begin to wait."""
    trips, engine = Trips(), StandIn(world)
    await engine.start()
    for name in NODES:
        await world.start(name, run_node, engine, trips.app)

    async def tell(number: int) -> None:
        listener = await trips.listen.options(id=str(number)).start()
        await asyncio.sleep(random.uniform(0, 0.02))
        await listener.signal(trips.guests, number)
        try:
            async with asyncio.timeout(60):
                heard = await listener.result()
        except TimeoutError:
            raise Violation("a run waits for a signal that it was given", promise=PROMISE) from None
        if heard != number:
            raise Violation(f"a run was told {number} and has heard {heard}", promise=PROMISE)

    async def client() -> None:
        async with connected(engine, trips.app):
            await asyncio.gather(*map(tell, range(200)))

    await world.start("client", client)
    await world.wait("client")
    world.check_processes()
    return {}
