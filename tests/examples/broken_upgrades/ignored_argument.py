"""A new option, `dry_run`, in a dict. An old node ignores it, and deletes what was only to be looked at.

As a parameter, or as a field of a dataclass, it would be refused by old nodes.
"""

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

app = App("ignored-argument")
simulation = Simulation(app)
articles = app.map("articles", int)


@service(app)
class Stock:
    async def clear(self, sku: str, options: dict[str, bool]) -> None:
        if not options.get("dry_run"):
            await articles.delete(sku)


stock = client(app, Stock)


@simulation.workload
async def clerk() -> None:
    await articles.put("cup", 7)
    await stock.clear("cup", {"dry_run": True})
    assert await articles.get("cup") == 7
