"""A tip, in a list before the price. An old node takes the tip for the price.

As parameters, or as fields of a dataclass, both would arrive by their names.
"""

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

app = App("shifted-arguments")
simulation = Simulation(app)


@service(app)
class Till:
    async def charge(self, amounts: list[int]) -> int:
        return sum(amounts)


till = client(app, Till)


@simulation.workload
async def customer() -> None:
    assert await till.charge([50, 500]) == 550
