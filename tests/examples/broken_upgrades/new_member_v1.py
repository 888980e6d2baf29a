"""The old version of `new_member`: it knows only books."""

from enum import Enum

from coterie import App
from coterie.testing import Simulation

app = App("new-member")
simulation = Simulation(app)


class Kind(Enum):
    BOOK = "book"


articles = app.map("articles", Kind)


@simulation.workload(clients=2)
async def librarian(number: int) -> None:
    await articles.put(f"book {number}", Kind.BOOK)
    assert [item async for item in articles.scan()]
