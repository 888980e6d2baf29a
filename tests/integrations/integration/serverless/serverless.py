"""A shop that is served by sandboxes which are no members."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

from coterie import App
from coterie._core.ports.context import current
from coterie.access import ANYONE, Role, allow, grant
from coterie.actors import Actor, actor
from coterie.services import client, idempotent, service

app = App("serverless")
paid = app.map("paid", int)
opened: list[str] = []


@app.lifespan
def open_once() -> Iterator[None]:
    opened.append(current().node)
    yield


@app.task
async def where() -> str:
    return current().node


@actor(app)
class Cart(Actor[list[str]]):
    @allow(ANYONE)
    async def add(self) -> list[str]:
        self.state.append(current().node)
        return self.state


@service(app, allow=grant(app, Role("staff"), to=["group:staff"]))
class Shop:
    @allow(ANYONE)
    async def places(self) -> list[str]:
        return [await shop.here(), await where()]

    @allow(ANYONE)
    async def here(self) -> str:
        return current().node

    @allow(ANYONE)
    @idempotent
    async def pay(self, hold: str) -> int:
        """Take the money, and wait while the file `hold` exists."""
        await paid.update("all", lambda count: count + 1, default=0)
        Path(f"{hold}.reached").touch()
        while Path(hold).exists():
            await asyncio.sleep(0.05)
        return await paid.get("all", 0)

    async def starts(self) -> int:
        """Return how often this process has started the app."""
        return len(opened)

    async def refund(self) -> None: ...


shop = client(app, Shop)
