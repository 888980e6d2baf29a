"""Lazy imports, `frozendict`, sentinels, unpacking in comprehensions, and new options of asyncio."""

import asyncio
from typing import TypedDict

from lazy_shop.base import app
lazy from lazy_shop import bank, depot
lazy from lazy_shop.mail import send
lazy from lazy_shop.models import Line

from coterie import step
from coterie.testing import Cluster, Simulation

MISSING = sentinel("MISSING")

simulation = Simulation(app)


class Label(TypedDict, closed=True):
    text: str


def flatten(lines: frozendict[str, list[Line]], extra: Line | MISSING = MISSING) -> list[Line]:
    assert extra is MISSING
    return [*each for each in lines.values()]


async def label(line: Line) -> Label:
    return {"text": line.sku}


async def wait_for_ever() -> None:
    await asyncio.Event().wait()


@app.workflow
async def checkout(lines: frozendict[str, list[Line]]) -> list[str]:
    done = []
    try:
        await step(bank.charge)
    except bank.Declined, TimeoutError:
        done.append("declined")
    async with asyncio.TaskGroup() as group:
        group.create_task(wait_for_ever(), eager_start=True)
        (line,) = await group.create_task(step(flatten, lines), eager_start=True)
        group.cancel()
    done.append((await step(label, line))["text"])
    done.append(await step(send, line))
    return done


@simulation.workload(clients=1, pause_s=1)
async def user() -> None:
    assert await checkout.run(frozendict({"a": [Line("tea")]})) == ["declined", "tea", "sent tea"]
    await depot.stock.put("tea", None)
    assert await depot.stock.get("tea") is None


async def main() -> None:
    async with Cluster(app, nodes=2):
        await user()


if __name__ == "__main__":
    asyncio.run(main())
