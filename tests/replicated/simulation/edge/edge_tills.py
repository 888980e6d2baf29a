"""A program for `coterie sim --edges`. Each order of a till takes effect in the centre at most once."""

import uuid
from contextlib import suppress

import pytest

from coterie import App, CoterieError
from coterie.replicated import EventualMap, PNCounter, this_edge
from coterie.services import client, idempotent, service
from coterie.testing import Simulation
from coterie.testing.simulation.program import Trial
from coterie.testing.simulation.program.scenario import scenario
from coterie.testing.simulation.universes.universe import Scenario

app = App("tills")
simulation = Simulation(app)
sales = EventualMap(app, "sales", PNCounter)
orders = app.map("orders", int)


@service(app)
class Office:
    @idempotent
    async def order(self, key: str) -> None:
        await orders.update(key, lambda count: count + 1, default=0)


@app.every(3)
async def sell() -> None:
    if this_edge():
        with suppress(CoterieError):
            await sales.update("today", lambda count: count.add())
            await client(app, Office).order(uuid.uuid4().hex)


@simulation.workload(clients=1, pause_s=2)
async def manager() -> None:
    await sales.delete("today")


@simulation.always
async def no_order_counts_twice() -> bool:
    return all([each.value == 1 async for each in orders.scan()])


def never_uploads(trial: Trial) -> Scenario:
    """A mutant: an edge reports its updates as sent, but leaves out their entries."""
    pytest.MonkeyPatch().setattr(
        "coterie.replicated.edge.device.copy._with_removals", lambda _pending, _added: ([], False)
    )
    return scenario(trial)
