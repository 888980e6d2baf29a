"""Keeps the stock, and reserves it for orders.

    python app.py         creates the tables
    coterie run app.py    runs a replica

No SQL here looks for a repeated reservation: a step's call commits its transactions once.
"""

import os
from dataclasses import dataclass

from sqlalchemy import String, create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from coterie import App, CoterieError
from coterie.access import Role, grant
from coterie.services import service


class Base(DeclarativeBase):
    """The tables of this app."""


class Product(Base):
    """Something to sell."""

    __tablename__ = "products"
    sku: Mapped[str] = mapped_column(String(50), primary_key=True)
    cents: Mapped[int]
    delivered: Mapped[int]
    stock: Mapped[int]


class Reservation(Base):
    """Stock that was taken for an order. The row stays after a release."""

    __tablename__ = "reservations"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[str] = mapped_column(String(50), index=True)
    quantity: Mapped[int]


class Release(Base):
    """An order that was withdrawn, whether or not it had reserved anything."""

    __tablename__ = "releases"
    order_id: Mapped[str] = mapped_column(String(50), primary_key=True)


engine = create_engine(os.environ.get("INVENTORY_DATABASE_URL", "sqlite:///inventory.db"))
sessions = sessionmaker(engine)
app = App("inventory")
db = app.sqlalchemy(sessions, Base.metadata)
SELLER = grant(app, Role("seller"), to=["app:checkout"])


@dataclass(frozen=True)
class Item:
    """What an order wants."""

    sku: str
    quantity: int


@app.error(status=409)
class SoldOut(CoterieError):
    """There is not enough in stock."""


@app.error(status=409)
class Withdrawn(CoterieError):
    """The order was released before its reservation arrived."""


@db.transaction(idle_s=2)  # A replica that freezes in here blocks the product for no longer than this.
def take(session: Session, order_id: str, item: Item) -> int:
    """Take an item off the shelf, and return its price in cents."""
    product = session.get(Product, item.sku, with_for_update=True)
    if session.get(Release, order_id) is not None:
        raise Withdrawn(f"the order {order_id} was withdrawn")
    if product is None or product.stock < item.quantity:
        raise SoldOut(f"there is not enough {item.sku}")
    product.stock -= item.quantity
    session.add(Reservation(order_id=order_id, quantity=item.quantity))
    return product.cents * item.quantity


@db.transaction(idle_s=2)
def put_back(session: Session, order_id: str, item: Item) -> None:
    """Put back what the order has reserved, which may be nothing, and refuse its reservations from now on."""
    product = session.get(Product, item.sku, with_for_update=True)  # This lock orders it against `take`.
    if product is None or session.get(Release, order_id) is not None:
        return
    session.add(Release(order_id=order_id))
    product.stock += sum(session.scalars(select(Reservation.quantity).filter_by(order_id=order_id)))


@service(app, allow=SELLER)
class Stock:
    """The API for other apps."""

    async def reserve(self, order_id: str, item: Item) -> int:
        """Reserve an item, and return its price in cents. Raises `SoldOut` or `Withdrawn`."""
        return await take(order_id, item)

    async def release(self, order_id: str, item: Item) -> None:
        """Undo `reserve`, even if that call has not committed, or has not arrived yet."""
        await put_back(order_id, item)


def create_tables() -> None:
    """Create the tables, and fill the shelf. A real app would use Alembic."""
    Base.metadata.create_all(engine)
    with sessions.begin() as session:
        if session.get(Product, "tea") is None:
            session.add(Product(sku="tea", cents=150, delivered=10_000, stock=10_000))


if __name__ == "__main__":
    create_tables()
