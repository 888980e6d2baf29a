"""Turns orders into invoices. Nodes import the tasks.py of each installed app."""

import os
from dataclasses import dataclass

from coterie.django import app, db
from coterie.events import CloudEvents, Topic

from .models import Invoice


@dataclass(frozen=True)
class Placed:
    """An event of the shop. It lists only the fields that billing needs."""

    order_id: str
    cents: int


@dataclass(frozen=True)
class Cancelled:
    """Another event of the shop, in the same topic."""

    order_id: str
    refund_cents: int


@dataclass(frozen=True)
class Invoiced:
    """An event of this service."""

    number: int
    order_id: str
    cents: int


orders: Topic[Placed | Cancelled] = Topic(
    app,
    "orders",
    Placed | Cancelled,
    at=os.environ.get("ORDERS_URL", "kafka://localhost:9092/orders"),
    format=CloudEvents("/shop", {"order.placed": Placed, "order.cancelled": Cancelled}),
)
invoices = Topic(
    app,
    "invoices",
    Invoiced,
    key=lambda event: event.order_id,
    at=os.environ.get("INVOICES_URL", "kafka://localhost:9092/invoices"),
    format=CloudEvents("/billing", "invoice.issued"),
)


@orders.subscribe(group="acme.billing.v1")
@db.transaction
def bill(event: Placed | Cancelled) -> None:
    """Store an invoice and publish it, in one transaction that commits once for each event."""
    cents = event.cents if isinstance(event, Placed) else -event.refund_cents
    invoice = Invoice.objects.create(order_id=event.order_id, cents=cents)
    db.add(invoices.event(Invoiced(invoice.pk, event.order_id, cents)))
