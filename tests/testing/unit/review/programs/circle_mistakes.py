"""Circles of calls, and what only looks like one."""

from coterie import App
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client, service

app = App("circles")
refunded = Topic(app, "refunded", str)


@service(app)
class Orders:
    async def place(self) -> None:
        await self._bill()

    async def status(self) -> str:
        return "placed"

    async def _bill(self) -> None:
        await billing.charge()
        await client(app, Audit).note()


@service(app)
class Billing:
    def __init__(self) -> None:
        self.mail = client(app, Mail)

    async def charge(self) -> None:
        await self.mail.send()


@service(app)
class Mail:
    async def send(self) -> None:
        await ask(client(app, Orders))


async def ask(anybody: Orders) -> None:
    await anybody.status()  # found: circle


billing = client(app, Billing)


@service(app)
class Audit:
    """It leads back to the others only by an event, a task, and a variable with the name of a client."""

    async def note(self) -> None:
        await refunded.publish("order")
        await remind.start()

    async def tally(self, accounts: list[str]) -> None:
        for billing in accounts:
            billing.charge()  # type: ignore[attr-defined]

    async def again(self) -> None:
        await client(app, Audit).note()


@refunded.subscribe(group="orders")
async def on_refund(_order: str) -> None:
    await billing.charge()


@app.task
async def remind() -> None:
    await billing.charge()


@actor(app)
class Player(Actor[int]):
    async def join(self, game: str) -> None:
        await client(app, Game).for_key(game).admit()


@actor(app)
class Game(Actor[int]):
    async def admit(self) -> None: ...

    async def invite(self, player: str) -> None:
        await client(app, Player).for_key(player).join("other")
