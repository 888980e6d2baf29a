"""The shop loses every tenth sale after it gave the receipt."""

import shop
from shop import Order, app, release, step_key

__all__ = ["app"]
_charge = shop.charge


async def charge(order: Order) -> str:
    receipt = await _charge(order)
    if order.id.endswith("7"):
        await release(order)
        await shop.charges.delete(step_key())
    return receipt


shop.charge = charge
