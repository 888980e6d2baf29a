"""The shop makes up a new key whenever it charges: a buyer pays twice if the node dies before the answer."""

import asyncio
import random

import shop
from shop import Declined, app, charges

from coterie import remember

__all__ = ["app"]


async def charge(self: shop.Payments, key: str, amount: int) -> None:
    if amount <= 0:
        raise Declined("nothing to charge")

    async def ask_the_bank() -> None:
        await charges.put(f"{random.getrandbits(64):x}", amount)
        await asyncio.sleep(0.5)

    # What the function does counts as outside, where Coterie cannot prevent a repetition.
    await remember("charge", ask_the_bank)


shop.Payments.charge = charge  # type: ignore[method-assign]
