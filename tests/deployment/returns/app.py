"""A fourth app beside examples/microservices, whose URL for the inventory is wrong.

python app.py    starts its only run
"""

from coterie import App
from coterie.services import client

app = App("returns")


class Stock:
    async def restock(self, sku: str) -> None: ...


stock = client(app, Stock, app="inventory")


@app.task
async def take_back(sku: str) -> None:
    await stock.restock(sku)


if __name__ == "__main__":
    take_back.options(id="tea").sync.start("tea")
