"""A crash between two writes: an account exists, and the event that gives it a mailbox was never published.

MENDED=1 stores and publishes in one transaction.
"""

import os
import uuid

from coterie import App, Transaction
from coterie.events import Topic
from coterie.services import client, service
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"

app = App("accounts")
simulation = Simulation(app)
accounts = app.map("accounts", bool)
mailboxes = app.map("mailboxes", bool)
created = Topic(app, "created", str, key=lambda name: name)


@app.transactional
async def create(txn: Transaction, name: str) -> None:
    txn.put(accounts, name, True)
    txn.add(created.event(name))


@service(app)
class Accounts:
    async def sign_up(self, name: str) -> None:
        if MENDED:
            await create(name)
        else:
            await accounts.put(name, True)
            await created.publish(name)


@created.subscribe(group="mailboxes", dead_letter=False)
async def provide(name: str) -> None:
    await mailboxes.put(name, True)


accounts_client = client(app, Accounts)


@simulation.workload(clients=2)
async def visitor() -> None:
    await accounts_client.sign_up(uuid.uuid4().hex[:12])


@simulation.eventually(within_s=60)
async def each_account_has_a_mailbox() -> None:
    missing = {item.key async for item in accounts.scan()} - {item.key async for item in mailboxes.scan()}
    assert not missing, f"{min(missing)} has no mailbox"
