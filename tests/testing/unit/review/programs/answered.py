"""A program without mistakes, about which the questions have something to say."""

from coterie import App, deadline
from coterie.replicated import EventualMap, PNCounter
from coterie.services import Policy, client, fallback, idempotent, policy, service

app = App("answered")
stock = app.map("stock", int)
likes = EventualMap(app, "likes", PNCounter)


@service(app, policy=Policy(timeout_s=30))
class Reports:
    async def build(self) -> str:
        async with app.lock("reports"):
            return "report"

    @policy(Policy(timeout_s=1))
    @idempotent(by_nature=True)
    async def price(self) -> int:
        return await stock.get("price", 0)


reports = client(app, Reports)


@fallback(reports.price)
async def price() -> int:
    return 100


@service(app)
class Front:
    async def report(self) -> str:
        with deadline(2):
            return await reports.build()

    async def price(self) -> int:
        return await price()
