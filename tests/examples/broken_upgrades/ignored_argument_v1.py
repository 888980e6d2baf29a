"""The old version of `ignored_argument`: it knows no `dry_run`."""

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

app = App("ignored-argument")
simulation = Simulation(app)
articles = app.map("articles", int)


@service(app)
class Stock:
    async def clear(self, sku: str, options: dict[str, bool]) -> None:
        await articles.delete(sku)


stock = client(app, Stock)


@simulation.workload
async def clerk() -> None:
    await stock.clear("tea", {})
