"""An actor whose every message also changes another actor, a map and a topic."""

import asyncio

from coterie import App
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client

app = App("ledger")
copies = app.map("copies", list[int])
entered = Topic(app, "entered", tuple[str, int], partitions=1)


async def append(key: str, number: int) -> None:
    await copies.update(key, lambda numbers: [*numbers, number], default=[])


@entered.subscribe(group="copying")
async def copy(event: tuple[str, int]) -> None:
    await append(f"topic/{event[0]}", event[1])


@actor(app)
class Ledger(Actor[list[int]]):
    async def enter(self, number: int) -> int:
        await append(f"map/{self.key}", number)
        await client(app, Ledger).for_key(f"copy/{self.key}").add(number)
        await entered.publish((self.key, number))
        await asyncio.sleep(0.5)  # Most faults strike here, between the effects and the commit.
        return await self.add(number)

    async def add(self, number: int) -> int:
        self.state.append(number)
        return len(self.state)

    async def numbers(self) -> list[int]:
        return self.state

    async def copied(self) -> list[list[int]]:
        return [await copies.get(f"{route}/{self.key}", []) for route in ("map", "topic")]
