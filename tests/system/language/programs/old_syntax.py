"""The syntax of older Pythons: annotations as text, `TypeVar`, `Optional` and `TypeAlias`."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Dict, Generic, List, Optional, TypeAlias, TypeVar, Union

from coterie import App, Transaction, step
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client, service
from coterie.testing import Cluster, Simulation

T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    items: List[T]
    label: Optional[str] = None


@dataclass
class Card:
    number: str


@dataclass
class Cash:
    cents: int


Payment: TypeAlias = Union[Card, Cash]

app = App("old")
simulation = Simulation(app)
boxes = app.map("boxes", Box[Card])
packed = Topic(app, "packed", Box[Card])


class Packer(Generic[T]):
    async def pack(self, items: List[T]) -> Box[T]:
        return Box(items)


@service(app)
class CardPacker(Packer[Card]):
    pass


@actor(app)
class Till(Actor[None]):
    async def echo(self, payment: Optional[Payment]) -> Optional[Payment]:
        return payment


@packed.subscribe(group="store")
async def store(box: Box[Card], txn: Transaction) -> None:
    txn.put(boxes, "last", box)


@app.task
def sort(payments: List[Payment]) -> Dict[str, Payment]:
    return {type(each).__name__: each for each in payments}


@app.workflow
async def pay(payments: List[Payment]) -> Payment:
    return (await step(sort, payments))["Cash"]


@simulation.workload(clients=1, pause_s=1)
async def user() -> None:
    box = await client(app, CardPacker).pack([Card("4")])
    assert box == Box([Card("4")])
    await packed.publish(box)
    assert await client(app, Till).for_key("a").echo(Cash(5)) == Cash(5)
    assert await pay.run([Card("4"), Cash(5)]) == Cash(5)


async def main() -> None:
    async with Cluster(app, nodes=2):
        await user()


if __name__ == "__main__":
    asyncio.run(main())
