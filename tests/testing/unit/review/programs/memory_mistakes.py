"""State in memory, and what a service may well keep there."""

import asyncio
import logging
from collections import defaultdict

from coterie import App
from coterie.actors import Actor, actor
from coterie.services import service

app = App("memory")
log = logging.getLogger("memory")
SESSIONS: dict[str, str] = {}
RATES = {"tea": 7}
issued = 0


@service(app)
class Carts:
    def __init__(self) -> None:
        self.carts: dict[str, list[str]] = defaultdict(list)
        self.seen: set[str] = set()
        self.left = {"tea": 10}

    async def add(self, user: str, item: str) -> None:
        self.carts[user].append(item)  # found: state-in-memory

    async def show(self, user: str) -> list[str]:
        return self.carts.get(user, [])

    async def is_new(self, order: str) -> bool:
        if order in self.seen:
            return False
        self.seen.add(order)  # found: state-in-memory
        return True

    async def log_in(self, token: str, user: str) -> None:
        SESSIONS[token] = user  # found: state-in-memory

    async def who(self, token: str) -> str:
        return SESSIONS[token]

    async def sell(self, sku: str) -> int:
        self.left[sku] -= 1  # found: state-in-memory
        return self.left[sku]

    async def number(self) -> int:
        global issued  # noqa: PLW0603
        issued += 1  # found: state-in-memory
        return issued


@service(app)
class Prices:
    """A cache, a lazy connection, a gauge, a constant, and objects that are no containers."""

    def __init__(self) -> None:
        self.known: dict[str, int] = {}
        self.connection: asyncio.Queue[str] | None = None
        self.active = 0
        self.calls = 0
        self.waiting: list[str] = []
        self.loop = asyncio.Semaphore(3)

    async def price(self, sku: str) -> int:
        self.calls += 1
        if sku not in self.known:
            self.known[sku] = RATES[sku]
        return self.known[sku]

    async def forget(self, sku: str) -> None:
        self.known.pop(sku, None)
        await self._connected().put(sku)

    async def slowly(self, sku: str) -> None:
        self.active += 1
        self.waiting.append(sku)
        try:
            async with self.loop:
                await self._connected().put(sku)
        finally:
            self.active -= 1
            self.waiting.remove(sku)

    async def load(self) -> int:
        rates = dict(RATES)
        rates["cup"] = 1
        log.info("asked")
        return self.active + len(self.waiting) + len(rates)

    def _connected(self) -> asyncio.Queue[str]:
        if self.connection is None:
            self.connection = asyncio.Queue()
        return self.connection


@actor(app)
class Cart(Actor[int]):
    async def add(self) -> None:
        self.state += 1

    async def size(self) -> int:
        return self.state
