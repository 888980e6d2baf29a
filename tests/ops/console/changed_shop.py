"""A shop whose types have changed since it stored its values, for `test_stored_pages.py`."""

import os

import msgspec

from coterie import App, Retry, step
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client

app = App("changed")
Amount = str if "EARLIER" in os.environ else int
stock = app.map("stock", Amount)
orders = Topic(app, "orders", Amount, partitions=1)
Bids = msgspec.defstruct("Bids", [("highest", Amount, Amount())])


@actor(app)
class Auction(Actor[Bids]):
    async def bid(self, amount: str) -> None:
        self.state.highest = amount


@orders.subscribe(group="mail", retry=Retry(attempts=1))
async def mail(_order: Amount) -> None:
    raise KeyError("vat")


async def charge() -> None:
    raise OSError("the bank is down")


@app.workflow
async def checkout() -> None:
    await step(charge, retry=Retry(attempts=99, base_s=3600, longest_s=3600))


@app.task
async def report() -> None: ...


reports = app.schedules(report)


@app.task
async def fill(text: str) -> None:
    await stock.put("tea", text)
    await client(app, Auction).for_key("vase").bid(text)
    await checkout.options(id="1").start()
    for number in range(103):
        await orders.publish(f"{text} {number}")
        await reports.add(id=f"c{number:03}", every_s=86400)


if __name__ == "__main__":
    fill.sync.start(os.environ["EARLIER"]).result()
