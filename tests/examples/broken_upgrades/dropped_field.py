"""A new field, `price`. The old version puts entries that it has not read, so the price is lost."""

from dataclasses import dataclass, replace

from coterie import App
from coterie.testing import Simulation

app = App("dropped-field")
simulation = Simulation(app)


@dataclass(frozen=True)
class Article:
    count: int = 0
    price: int = 0


articles = app.map("articles", Article)
counts = app.map("counts", int)
priced = app.map("priced", bool)


@simulation.workload(clients=2, pause_s=0.5)
async def counter() -> None:
    count = await counts.update("tea", lambda old: old + 1, default=0)
    if await priced.get("tea"):
        await articles.update("tea", lambda old: replace(old, count=count), default=Article())
    else:
        await articles.update("tea", lambda old: replace(old, price=12), default=Article())
        await priced.put("tea", True)


@simulation.always
async def a_price_stays() -> bool:
    return not await priced.get("tea") or (await articles.get("tea", Article())).price == 12
