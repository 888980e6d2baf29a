"""An auction house. Each lot is an actor, so bids need no locks, and a reminder closes the auction.

python examples/auction.py                       a short demonstration on three nodes in this process
coterie up examples/auction.py                   three processes
coterie services call examples/auction.py Auction.bid '{"actor_key": "vase", "bidder": "ann", "amount": 10}'
coterie actors examples/auction.py               where the actors live
coterie sim examples/auction.py --universes 20   the same under crashes, pauses and partitions
"""

import asyncio
import random
import time
from dataclasses import dataclass

from coterie import App, StrongMap
from coterie.actors import Actor, actor
from coterie.services import client
from coterie.testing import Simulation

app = App("auction")
simulation = Simulation(app)
quiet_s = 20.0
"""An auction closes after this long without a bid."""


@app.error(status=409)
class BidRefused(Exception):
    """The bid is too low, or too late."""


@dataclass
class Lot:
    bidder: str = ""
    price: int = 0
    sold: bool = False


@actor(app)
class Account(Actor[int]):
    """What a bidder owes."""

    async def charge(self, amount: int) -> None:
        self.state += amount

    async def owed(self) -> int:
        return self.state


@actor(app)
class Auction(Actor[Lot]):
    """The auction of one lot. The first bid opens it."""

    async def bid(self, bidder: str, amount: int) -> Lot:
        if self.state.sold:
            raise BidRefused(f"{self.key} is sold")
        if amount <= self.state.price:
            raise BidRefused(f"bid more than {self.state.price}")
        self.state = Lot(bidder, amount)
        self.remind(self._close, after_s=quiet_s)  # Each bid postpones it.
        return self.state

    async def lot(self) -> Lot:
        return self.state

    async def _close(self) -> None:
        self.state.sold = True
        # If the node crashes here, the next one finishes this before it accepts a bid.
        await client(app, Account).for_key(self.state.bidder).charge(self.state.price)


@simulation.workload(clients=3, pause_s=0.5)
async def bidder() -> None:
    auction = client(app, Auction).for_key(f"lot-{int(time.time() / 2)}")
    offer = (await auction.lot()).price + random.randint(1, 5)
    await auction.bid(random.choice(("ann", "bob", "cy")), offer)
    assert (await auction.lot()).price >= offer


@simulation.eventually(within_s=900)
async def each_lot_is_sold_and_billed_once() -> None:
    lots = [item.value async for item in app.declared(StrongMap)["Auction"].scan()]
    owed = [item.value async for item in app.declared(StrongMap)["Account"].scan()]
    assert all(lot.sold for lot in lots)
    assert sum(owed) == sum(lot.price for lot in lots)


async def main() -> None:
    from coterie.testing import Cluster

    async with Cluster(app, nodes=3) as cluster:
        vase = client(app, Auction).for_key("vase")
        await asyncio.gather(vase.bid("ann", 10), vase.bid("bob", 12), return_exceptions=True)
        print(await vase.lot())
        print("All three nodes crash, and a new one starts.")
        while cluster.nodes:
            await cluster.kill(0)
        await cluster.add()
        async for change in app.declared(StrongMap)["Account"].watch():
            print(f"{change.key} owes {change.value}")
            break


if __name__ == "__main__":
    quiet_s = 2.0
    asyncio.run(main())
