"""Turns the orders in a company's Kafka into invoices, with SQLAlchemy. README.md lists the variables.

python sqlalchemy_billing.py         creates the tables
coterie run sqlalchemy_billing.py    runs a node
"""

import os
from dataclasses import dataclass

from sqlalchemy import String, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from coterie import App
from coterie.events import CloudEvents, Topic


class Base(DeclarativeBase):
    """The tables of this service."""


class Invoice(Base):
    """What a customer owes. A refund has a negative amount."""

    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[str] = mapped_column(String(50))
    cents: Mapped[int]


engine = create_engine(os.environ.get("BILLING_DATABASE_URL", "sqlite:///billing.db"))
app = App("billing")
db = app.sqlalchemy(sessionmaker(engine), Base.metadata)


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
def bill(session: Session, event: Placed | Cancelled) -> None:
    """Store an invoice and publish it, in one transaction that commits once for each event."""
    cents = event.cents if isinstance(event, Placed) else -event.refund_cents
    invoice = Invoice(order_id=event.order_id, cents=cents)
    session.add(invoice)
    session.flush()
    db.add(session, invoices.event(Invoiced(invoice.id, event.order_id, cents)))


if __name__ == "__main__":
    Base.metadata.create_all(engine)  # A real app would use Alembic.
