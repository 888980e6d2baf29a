"""Takes orders with FastAPI, and sees each one through the other apps as a saga.

    python app.py      creates the tables
    uvicorn app:api    runs a replica

It needs PAYMENTS_ADDRESS, and COTERIE_APP_NAME_URL and COTERIE_APP_NAME_TOKEN for INVENTORY and SHIPPING.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Annotated, Any

import grpc
from fastapi import Body, FastAPI
from sqlalchemy import String, create_engine
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from coterie import App, CoterieError, step, step_key
from coterie.access import Role, grant
from coterie.integrations.grpc import channel
from coterie.services import client, remote_workflow, service


class Base(DeclarativeBase):
    """The tables of this app."""


class Order(Base):
    """An order is placed, then accepted, and in the end shipped or rejected."""

    __tablename__ = "orders"
    id: Mapped[str] = mapped_column(String(50), primary_key=True)
    quantity: Mapped[int]
    status: Mapped[str] = mapped_column(String(20), default="placed")
    cents: Mapped[int | None]
    parcel: Mapped[int | None]


class Notification(Base):
    """A message to a customer."""

    __tablename__ = "notifications"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[str] = mapped_column(String(50))


engine = create_engine(os.environ.get("CHECKOUT_DATABASE_URL", "sqlite:///checkout.db"))
sessions = sessionmaker(engine)
app = App("checkout")
db = app.sqlalchemy(sessions, Base.metadata)


# The other teams' APIs. These are copies, so the apps share no code.


@dataclass(frozen=True)
class Item:
    """What an order wants."""

    sku: str
    quantity: int


@dataclass(frozen=True)
class Parcel:
    """A shipment."""

    number: int


# A step retries an error that this app has not declared.
@app.error(status=409)
class SoldOut(CoterieError):
    """There is not enough in stock."""


@app.error(status=422)
class NoAddress(CoterieError):
    """The parcel cannot be delivered."""


@app.error(status=402)
class Declined(CoterieError):
    """The payment was refused."""


class Stock:
    """The service of the inventory app."""

    async def reserve(self, order_id: str, item: Item) -> int:
        """Reserve an item, and return its price in cents."""
        raise NotImplementedError

    async def release(self, order_id: str, item: Item) -> None:
        """Undo `reserve`."""


stock = client(app, Stock, app="inventory")


@remote_workflow(app, app="shipping")
async def ship(order_id: str, address: str) -> Parcel:
    """Ship an order."""
    raise NotImplementedError


class Payments:
    """The payment provider's gRPC service, which deduplicates charges by their keys."""

    async def charge(self, key: str, order_id: str, cents: int) -> None:
        """Charge an amount. Raises `Declined`."""
        messages, stub = connect_to_payments()
        try:
            await stub.Charge(messages.Payment(key=key, order_id=order_id, cents=cents))
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.FAILED_PRECONDITION:
                raise Declined(error.details()) from None
            raise

    async def refund(self, key: str, order_id: str) -> None:
        """Take back the charge with this key, even if that charge arrives later."""
        messages, stub = connect_to_payments()
        await stub.Refund(messages.Payment(key=key, order_id=order_id))


@cache
def connect_to_payments() -> tuple[Any, Any]:
    """Return the provider's message classes and a stub. Its channel applies deadlines and a breaker."""
    messages, stubs = grpc.protos_and_services("payments.proto")
    return messages, stubs.PaymentsStub(channel(os.environ["PAYMENTS_ADDRESS"]))


payments = Payments()


# The saga.


@db.transaction(idle_s=2)
def set_status(session: Session, order_id: str, status: str) -> None:
    """Record how far an order is."""
    session.get_one(Order, order_id).status = status


@db.transaction(idle_s=2)
def reject(session: Session, order_id: str, _status: str) -> None:
    """Undo the acceptance of an order."""
    session.get_one(Order, order_id).status = "rejected"


@db.transaction(idle_s=2)
def complete(session: Session, order_id: str, cents: int, parcel: Parcel) -> None:
    """Record the price and the parcel of an order."""
    order = session.get_one(Order, order_id)
    order.status = "shipped"
    order.cents = cents
    order.parcel = parcel.number


async def charge(order_id: str, cents: int) -> None:
    """Take the money."""
    await payments.charge(step_key(), order_id, cents)


async def refund(order_id: str, _cents: int) -> None:
    """Undo `charge`, whether or not the provider has charged. An undo has the key of its step."""
    await payments.refund(step_key(), order_id)


@app.workflow
async def fulfil(order_id: str, item: Item, address: str) -> None:
    """Reserve, charge and ship. If a step fails, undo the steps so far, in reverse order."""
    await step(set_status, order_id, "accepted", undo=reject)
    cents = await step(stock.reserve, order_id, item, undo=stock.release)
    await step(charge, order_id, cents, undo=refund)
    parcel = await step(ship, order_id, address, pivot=True)
    await step(complete, order_id, cents, parcel)


# The API for the shipping app.


@db.transaction(idle_s=2)
def add_notification(session: Session, order_id: str) -> None:
    """Queue a message to a customer."""
    session.add(Notification(order_id=order_id))


@service(app, allow=grant(app, Role("carrier"), to=["app:shipping"]))
class Customers:
    """Keeps customers informed."""

    async def notify(self, order_id: str) -> None:
        """Tell the customer that the order has arrived."""
        await add_notification(order_id)


# The API for customers.

node = app.asgi()
api = FastAPI(lifespan=node.lifespan)
api.mount("/coterie", node)


@api.put("/orders/{order_id}", status_code=204)
def place(order_id: str, item: Item, address: Annotated[str, Body()]) -> None:
    """Store an order and start its saga: both, or neither. Repeating the request changes nothing."""
    with suppress(IntegrityError), sessions.begin() as session:
        session.add(Order(id=order_id, quantity=item.quantity))
        session.flush()
        db.start(session, fulfil.options(id=order_id), order_id, item, address)


def create_tables() -> None:
    """Create the tables. A real app would use Alembic."""
    Base.metadata.create_all(engine)


if __name__ == "__main__":
    create_tables()
