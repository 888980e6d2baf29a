"""The program of test_view_release.py. Its first release counts in euros, and its second in cents."""

import os
from dataclasses import dataclass

from coterie import App, Transaction
from coterie.events import Join, Sliding, Topic, View

RELEASE = int(os.environ.get("RELEASE", "1"))


@dataclass(frozen=True)
class Order:
    id: str
    customer: str
    euros: int


@dataclass(frozen=True)
class Total:
    amount: int = 0
    unit: str = ""


app = App("spending")
orders = Topic(app, "orders", Order, key=lambda order: order.customer)
payments = Topic(app, "payments", str, key=lambda order_id: order_id)
spent = app.map("spent", Total)
notices = app.map("notices", int)
receipts = app.map("receipts", int)


def add(total: Total, order: Order) -> Total:
    if RELEASE == 1:
        return Total(total.amount + order.euros, "euros")
    return Total(total.amount + 100 * order.euros, "cents")


async def notify(txn: Transaction, customer: str, _: Total) -> None:
    txn.put(notices, customer, (await txn.get(notices, customer) or 0) + 1)


async def confirm(txn: Transaction, order: Order, _: str) -> None:
    txn.put(receipts, order.id, (await txn.get(receipts, order.id) or 0) + 1)


View(app, orders, into=spent, fold=add, initial=Total(), then=notify, version=RELEASE)
Join(app, "checkout", orders, payments, window=Sliding(3600), left_key=lambda order: order.id, then=confirm)
