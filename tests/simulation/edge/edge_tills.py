"""A program for `coterie sim --edges`. Each order of a till takes effect in the centre at most once."""

import uuid
from contextlib import suppress

from mutation import mutate

from coterie import App, CoterieError, Counter, idempotent
from coterie.edge import this_edge
from coterie.edge.connection import CentreConnection
from coterie.edge.copy import Copy
from coterie.testing.simulation.program import Trial
from coterie.testing.simulation.program.scenario import scenario
from coterie.testing.simulation.universes.universe import Scenario

app = App("tills")
sales = app.map("sales", Counter, consistency="eventual")
orders = app.map("orders", int)


@app.service
class Office:
    @idempotent
    async def order(self, key: str) -> None:
        await orders.update(key, lambda count: count + 1, default=0)


@app.every(3)
async def sell() -> None:
    if this_edge():
        with suppress(CoterieError):
            await sales.update("today", lambda count: count.add())
            await app.client(Office).order(uuid.uuid4().hex)


@app.workload(clients=1, pause_s=2)
async def manager() -> None:
    await sales.delete("today")


@app.always
async def no_order_counts_twice() -> bool:
    return all([each.value == 1 async for each in orders.scan()])


def never_uploads(trial: Trial) -> Scenario:
    mutate(Copy.next_upload, "spans, patches,", "spans, [],")
    return scenario(trial)


def never_downloads(trial: Trial) -> Scenario:
    mutate(CentreConnection.exchange, "request.patches + changes.patches", "request.patches")
    return scenario(trial)
