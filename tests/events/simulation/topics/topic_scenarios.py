"""Parcels that are announced under every fault.

Several senders announce parcels, one after the other, each until it has an answer. Whatever happens to the
nodes and the engine:

* a group whose handler takes a transaction handles each announcement once, in the order of its key;
* what that handler publishes comes to the next group once, and in order, too;
* what a plain handler changes through a map happens once.
"""

import asyncio
import random
from contextlib import suppress
from typing import Any

from coterie import App, CoterieError, Retry, Transaction
from coterie.events import Avro, Topic
from coterie.peers import PeersBlock
from coterie.testing.simulation import Violation, World
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn

NODES = ("a", "b", "c")
SENDERS = 4
PARCELS = 12
PROMISE = "a group handles each event, and its effects happen once"


class Post:
    """The program."""

    def __init__(self) -> None:
        self.app = app = App("post")
        app.use(PeersBlock)  # So that nodes without a partition assist the others.
        self.stories = stories = app.map("stories", list[int])
        self.labels = labels = app.map("labels", list[int])
        self.counts = counts = app.map("counts", int)
        self.parcels = parcels = Topic(
            app, "parcels", tuple[str, int], key=lambda each: each[0], partitions=3
        )
        printed = Topic(app, "printed", tuple[str, int], key=lambda each: each[0], partitions=2)
        often = Retry(attempts=100, base_s=0.05, longest_s=0.5)

        @parcels.subscribe(group="stories", retry=often)
        async def tell(parcel: tuple[str, int], txn: Transaction) -> None:
            sender, number = parcel
            await asyncio.sleep(random.choice((0.0, 0.0, 0.2)))
            if random.random() < 0.1:
                raise ValueError("a moment of weakness")
            txn.put(stories, sender, [*(await txn.get(stories, sender) or []), number])
            txn.add(printed.event(parcel))

        @printed.subscribe(group="labels", retry=often)
        async def stick(parcel: tuple[str, int], txn: Transaction) -> None:
            sender, number = parcel
            txn.put(labels, sender, [*(await txn.get(labels, sender) or []), number])

        @parcels.subscribe(group="counts", retry=often)
        async def count(parcel: tuple[str, int]) -> None:
            await counts.update(parcel[0], lambda n: n + 1, default=0)
            if random.random() < 0.2:
                raise ValueError("after the fact")

    async def send(self, engine: StandIn, sender: str) -> None:
        """Announce parcels, each until that has succeeded."""
        async with connected(engine, self.app):
            for number in range(PARCELS):
                while True:
                    with suppress(CoterieError):
                        await self.parcels.publish((sender, number), id=f"{sender}/{number}")
                        break
                    await asyncio.sleep(random.random())
                await asyncio.sleep(random.choice((0.0, 0.5, 3.0)))

    async def judge(self, *, ended: bool) -> bool:
        """Return whether all is done; raise `Violation` if something is wrong, or missing at the end."""
        whole = list(range(PARCELS))
        done = True
        for sender in map(str, range(SENDERS)):
            for name, each in (("stories", self.stories), ("labels", self.labels)):
                story = await each.get(sender) or []
                if story != whole[: len(story)] or (ended and story != whole):
                    raise Violation(f"{name} of the sender {sender}: {story}", promise=PROMISE)
                done = done and story == whole
            counted = await self.counts.get(sender, 0)
            if counted > PARCELS or (ended and counted != PARCELS):
                raise Violation(f"{counted} of {PARCELS} parcels were counted", promise=PROMISE)
            done = done and counted == PARCELS
        return done


async def under_faults(world: World) -> dict[str, Any]:
    """Every kind of fault; afterwards all is handled, and nothing happens any more."""
    post, engine = Post(), StandIn(world)
    await engine.start()
    for name in NODES:
        await world.start(name, run_node, engine, post.app)
    for number in range(SENDERS):
        await world.start(f"sender-{number}", post.send, engine, str(number))
    async with world.storm(30.0, hosts=[*NODES, engine.name]):
        await asyncio.sleep(30.0)
    for name in NODES:
        world.revive(name)
    for number in range(SENDERS):
        await world.wait(f"sender-{number}")

    async def judge() -> None:
        async with connected(engine, post.app):
            for _ in range(300):
                if await post.judge(ended=False):
                    break
                await asyncio.sleep(1.0)
            await asyncio.sleep(30.0)
            await post.judge(ended=True)

    await world.start("judge", judge)
    await world.wait("judge")
    world.check_processes()
    return {"events": SENDERS * PARCELS}


async def with_an_external_topic(world: World) -> None:
    """An app that names a broker and a registry runs without them."""
    app, engine, handled = App("site"), StandIn(world), list[int]()
    clicks = Topic(
        app, "clicks", int, at="kafka://broker.invalid/clicks", format=Avro("http://registry.invalid")
    )

    @clicks.subscribe(group="counters")
    async def count(click: int) -> None:
        handled.append(click)

    async def publish() -> None:
        async with connected(engine, app):
            await clicks.publish(7)

    await engine.start()
    await world.start("a", run_node, engine, app)
    await world.start("publisher", publish)
    await asyncio.sleep(30.0)
    assert handled == [7]
