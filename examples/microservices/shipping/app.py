"""Ships parcels, and tells the checkout app about each delivery.

python app.py         creates the tables
coterie run app.py    runs a replica; it needs COTERIE_APP_CHECKOUT_URL and COTERIE_APP_CHECKOUT_TOKEN
"""

import os
from dataclasses import dataclass

from sqlalchemy import String, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from coterie import App, CoterieError, sleep, step
from coterie.access import Role, grant
from coterie.events import Topic
from coterie.services import client, export_workflow


class Base(DeclarativeBase):
    """The tables of this app."""


class Shipment(Base):
    """A parcel with its label."""

    __tablename__ = "shipments"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[str] = mapped_column(String(50))
    address: Mapped[str]
    is_delivered: Mapped[bool] = mapped_column(default=False)


engine = create_engine(os.environ.get("SHIPPING_DATABASE_URL", "sqlite:///shipping.db"))
sessions = sessionmaker(engine)
app = App("shipping")
db = app.sqlalchemy(sessions, Base.metadata)
SENDER = grant(app, Role("sender"), to=["app:checkout"])


@dataclass(frozen=True)
class Parcel:
    """What the sender learns about a shipment."""

    number: int


@dataclass(frozen=True)
class Delivered:
    """An event of this app."""

    order_id: str


@app.error(status=422)
class NoAddress(CoterieError):
    """The parcel cannot be delivered."""


class Customers:
    """A copy of the part of the checkout app's service that this app calls."""

    async def notify(self, order_id: str) -> None:
        """Tell the customer that the order has arrived."""


customers = client(app, Customers, app="checkout")
deliveries = Topic(app, "deliveries", Delivered, key=lambda event: event.order_id)


@db.transaction(idle_s=2)
def print_label(session: Session, order_id: str, address: str) -> int:
    """Create a shipment, and return its number."""
    if not address:
        raise NoAddress(f"the order {order_id} has no address")
    shipment = Shipment(order_id=order_id, address=address)
    session.add(shipment)
    session.flush()
    return shipment.id


@db.transaction(idle_s=2)
def deliver(session: Session, number: int) -> None:
    """Record the delivery and publish it, in one transaction."""
    shipment = session.get_one(Shipment, number)
    shipment.is_delivered = True
    db.add(session, deliveries.event(Delivered(shipment.order_id)))


@export_workflow(app, allow=SENDER)
@app.workflow
async def ship(order_id: str, address: str) -> Parcel:
    """Ship an order. Raises `NoAddress`."""
    number = await step(print_label, order_id, address, pivot=True)  # A parcel cannot be called back.
    await sleep(1)  # The courier is fast.
    await step(deliver, number)
    return Parcel(number)


@deliveries.subscribe(group="checkout")
async def tell_checkout(event: Delivered) -> None:
    """Pass an event on to the other app. The call commits once, although the handler may be repeated."""
    await customers.notify(event.order_id)


def create_tables() -> None:
    """Create the tables. A real app would use Alembic."""
    Base.metadata.create_all(engine)


if __name__ == "__main__":
    create_tables()
