"""The shop announces every tenth order twice, and so ships it twice."""

import shop
from shop import Order, app, paid

from coterie import Transaction

__all__ = ["app"]


@app.transactional
async def announce(txn: Transaction, order: Order) -> None:
    for _ in range(2 if order.id.endswith("7") else 1):
        txn.add(paid.event(order))


shop.announce = announce
