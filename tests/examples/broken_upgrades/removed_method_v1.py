"""The old version of `removed_method`: its callers need `Prices.price`."""

from __future__ import annotations

from coterie import App
from coterie.errors import NotFound

app = App("removed-method")


@app.service
class Prices:
    async def price(self, sku: str) -> int:
        return 100


prices = app.client(Prices)


@app.workload(clients=2)
async def customer() -> None:
    try:
        await prices.price("tea")
    except NotFound as error:
        raise AssertionError("a customer sees no price") from error
