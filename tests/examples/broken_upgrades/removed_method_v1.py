"""The old version of `removed_method`: its callers need `Prices.price`."""

from coterie import App
from coterie.errors import NotFound
from coterie.services import client, service
from coterie.testing import Simulation

app = App("removed-method")
simulation = Simulation(app)


@service(app)
class Prices:
    async def price(self, sku: str) -> int:
        return 100


prices = client(app, Prices)


@simulation.workload(clients=2)
async def customer() -> None:
    try:
        await prices.price("tea")
    except NotFound as error:
        raise AssertionError("a customer sees no price") from error
