"""`price` has become `price_in_cents`, in one step: callers of the old version find no node that has it."""

from coterie import App, CoterieError
from coterie.services import client, service
from coterie.testing import Simulation

app = App("removed-method")
simulation = Simulation(app)


@service(app)
class Prices:
    async def price_in_cents(self, sku: str) -> int:
        return 100


prices = client(app, Prices)


@simulation.workload(clients=2)
async def customer() -> None:
    try:
        await prices.price_in_cents("tea")
    except CoterieError:
        return  # There may be no new node yet.
