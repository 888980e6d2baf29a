"""A new member of an enum, written in the release that adds it: the old version cannot read it."""

from enum import Enum

from coterie import App
from coterie.testing import Simulation

app = App("new-member")
simulation = Simulation(app)


class Kind(Enum):
    BOOK = "book"
    RECORD = "record"


articles = app.map("articles", Kind)


@simulation.workload(clients=2)
async def librarian(number: int) -> None:
    await articles.put(f"record {number}", Kind.RECORD)
    assert [item async for item in articles.scan()]
