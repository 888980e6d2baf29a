"""The shop makes up a new key whenever it charges: a buyer pays twice if the node dies before the answer."""

from __future__ import annotations

import asyncio
import random

import shop
from shop import Declined, app, charges

__all__ = ["app"]


async def charge(self: shop.Payments, key: str, amount: int) -> None:
    if amount <= 0:
        raise Declined("nothing to charge")
    await charges.put(key, amount)
    await asyncio.sleep(0.5)


shop.Payments.charge = charge  # type: ignore[method-assign]
shop.step_key = lambda: f"{random.getrandbits(64):x}"
