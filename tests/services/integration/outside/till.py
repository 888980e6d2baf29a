"""A shop that tells which node has answered, and whose node can die after a payment.

The clients of docs/how-to/services/clients.md can call it too.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from coterie import App
from coterie._core.ports.context import current
from coterie.services import idempotent, service

app = App("shop")
paid = app.map("paid", int)


@dataclass
class Receipt:
    cents: int
    total: int


async def take(cents: int) -> Receipt:
    """Add to the total. If the file `doom` exists, remove it and die before the answer."""
    total = await paid.update("total", lambda before: before + cents, default=0)
    with suppress(FileNotFoundError):
        Path("doom").unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    return Receipt(cents, total)


@service(app)
class Shop:
    async def where(self, seconds: float = 0.0) -> str:
        await asyncio.sleep(seconds)
        return current().node

    @idempotent
    async def pay(self, cents: int) -> Receipt:
        return await take(cents)

    async def tip(self, cents: int) -> Receipt:
        return await take(cents)

    async def total(self) -> int:
        return await paid.get("total", 0)

    async def instalments(self, cents: int, count: int = 2) -> AsyncIterator[int]:
        for index in range(count):
            yield (cents + index) // count
