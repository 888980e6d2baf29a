"""The old version of `shifted_arguments`: the amounts are the price alone."""

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

app = App("shifted-arguments")
simulation = Simulation(app)


@service(app)
class Till:
    async def charge(self, amounts: list[int]) -> int:
        return amounts[0]


till = client(app, Till)


@simulation.workload
async def customer() -> None:
    assert await till.charge([500]) == 500
