"""A mill and a bakery share a ledger of deliveries. The mill rewrites one, and the bakery's check names it.

    python examples/deliveries.py        needs coterie[security]

The mill runs the ledger and has its key, so it can compute a whole new tree that verifies. The bakery only
keeps receipts. Two of them that the mill has signed, and that contradict each other, prove the fraud to
anybody. With witnesses in the policy, the new tree would have got no receipts at all.
"""

import asyncio
import os
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from coterie import App
from coterie.events import Json, Topic
from coterie.ledger import Ledger, Receipt, verify_receipt
from coterie.services import client, service
from coterie.testing import Cluster

ORIGIN = "mill.example/deliveries"


@dataclass(frozen=True)
class Delivery:
    id: str
    flour_kg: int


app = App("mill")
deliveries = Topic(app, "deliveries", Delivery, partitions=1, format=Json())
ledger = Ledger(app, deliveries, origin=ORIGIN, key_env="LEDGER_KEY")


@service(app)
class Mill:
    async def deliver(self, delivery: Delivery) -> None:
        await deliveries.publish(delivery, id=delivery.id)

    async def receipt(self, delivery: str) -> Receipt:
        return await ledger.prove(delivery)


mill = client(app, Mill)


class Bakery:
    """It trusts nothing of the mill but the public key in `policy`."""

    def __init__(self, policy: str) -> None:
        self.policy = policy
        self.receipts: dict[str, Receipt] = {}

    async def ask(self, delivery: str) -> Receipt:
        receipt = await mill.receipt(delivery)
        if verify_receipt(receipt, self.policy).id != delivery:
            raise ValueError(f"that is no receipt for {delivery}")
        return receipt

    async def check(self) -> list[str]:
        """Return what the mill now tells differently."""
        changes = []
        for delivery, kept in self.receipts.items():
            then, now = (msgspec.json.decode(e.data, type=Delivery) for e in (kept, await self.ask(delivery)))
            if now != then:
                changes.append(f"{delivery} was {then.flour_kg} kg, and is {now.flour_kg} kg now")
        return changes


async def main(policy: str) -> None:
    week, bakery = (
        [Delivery("monday", 500), Delivery("tuesday", 350), Delivery("friday", 600)],
        Bakery(policy),
    )
    async with Cluster(app, nodes=1):
        for delivery in week:
            await mill.deliver(delivery)
            bakery.receipts[delivery.id] = await bakery.ask(delivery.id)
        print("The bakery checks:", *await bakery.check() or ["all is as it was"])

    week[1] = replace(week[1], flour_kg=530)
    async with Cluster(app, nodes=1):  # A new database, with better figures.
        for delivery in week:
            await mill.deliver(delivery)
        await ledger.prove(week[-1].id)
        print(
            f"The mill has rewritten its books. By its own check, {await ledger.verify()} entries are intact."
        )
        print("The bakery checks:", *await bakery.check() or ["all is as it was"])


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        key = str(Path(folder, "ledger.key"))
        make_key = [sys.executable, "-m", "coterie", "ledger", "key", ORIGIN, key]
        public_policy = subprocess.check_output(make_key, text=True)  # noqa: S603
        os.environ["LEDGER_KEY"] = Path(key).read_text()
        asyncio.run(main(public_policy))
