"""A program that uses topics in every way, and asserts nothing: the simulator has to judge it."""

import asyncio
import random
from collections.abc import Sequence

from coterie import App, Retry, Transaction
from coterie.events import Topic
from coterie.testing import Simulation

app = App("courier")
simulation = Simulation(app)
parcels = Topic(app, "parcels", str, key=str, partitions=2)
labels = Topic(app, "labels", str, key=str, partitions=1)
counts = app.map("counts", int)
twice = Retry(attempts=2, base_s=1.0, longest_s=2.0)
simulation.expected_error(ValueError)


async def work() -> None:
    await asyncio.sleep(random.choice((0.0, 0.1, 0.8)))
    if random.random() < 0.15:
        raise ValueError("the scanner is jammed")


@parcels.subscribe(group="labelling", retry=twice)
async def label(town: str, txn: Transaction) -> None:
    await work()
    txn.add(labels.event(town))


@parcels.subscribe(group="counting", retry=twice)
async def count(town: str) -> None:
    await counts.update(town, lambda n: n + 1, default=0)
    await work()


@labels.subscribe_many(group="printing", most=3, retry=twice)
async def print_labels(towns: Sequence[str], txn: Transaction) -> None:
    txn.put(counts, "labels", await txn.get(counts, "labels", 0) + len(towns))


@labels.subscribe(group="sampling", ordered=False, concurrency=1, retry=twice)
async def sample(town: str, txn: Transaction) -> None:
    await asyncio.sleep(0.1)


@simulation.workload(clients=2, pause_s=1.0)
async def sender() -> None:
    town = random.choice("abde")
    match random.randrange(4):
        case 0:
            await parcels.publish(town, id=f"{town}-{random.randrange(3)}")
        case 1:
            await parcels.publish(town, after_s=random.choice((2, 86400)))
        case _:
            await parcels.publish_many([town, town, "a"])
