"""The old version of `dropped_field`: it puts whole entries, and never reads them."""

from dataclasses import dataclass

from coterie import App
from coterie.testing import Simulation

app = App("dropped-field")
simulation = Simulation(app)


@dataclass(frozen=True)
class Article:
    count: int = 0


articles = app.map("articles", Article)
counts = app.map("counts", int)


@simulation.workload(clients=2, pause_s=0.5)
async def counter() -> None:
    count = await counts.update("tea", lambda old: old + 1, default=0)
    await articles.put("tea", Article(count))
