"""A shop on FastAPI and SQLAlchemy. Its data stays in its own tables, and Coterie sees each order through.

    pip install fastapi uvicorn sqlalchemy
    uvicorn --app-dir examples fastapi_shop:api       the web server, with a node in it
    curl localhost:8000/orders --json '{"sku": "tea", "quantity": 2}'
    curl localhost:8000/webhooks/payment --json '{"order": 1, "is_paid": true}'
    curl localhost:8000/orders/1                      "shipped"
    coterie run examples/fastapi_shop.py --http off   a further node
    coterie sim examples/fastapi_shop.py              the books balance, whatever happens

Kill any process at any time: no order is lost, and no stock is taken or given back twice.
`DATABASE_URL` names the database. By default it is SQLite, in `shop.db`.
A database on a server also needs `COTERIE_ENGINE`.
"""

import os
import random
import time
from collections.abc import Iterator
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException
from sqlalchemy import ForeignKey, String, create_engine, event, func, inspect, select, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from coterie import App, CoterieError, receive, step
from coterie.testing import Simulation


class Base(DeclarativeBase):
    """The shop's tables."""


class Product(Base):
    """Something to sell."""

    __tablename__ = "products"
    sku: Mapped[str] = mapped_column(String(50), primary_key=True)
    stock: Mapped[int]


class Order(Base):
    """It is placed, then reserved or sold out, and in the end shipped or cancelled."""

    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    sku: Mapped[str] = mapped_column(ForeignKey(Product.sku))
    quantity: Mapped[int]
    status: Mapped[str] = mapped_column(String(20), default="placed")
    is_paid: Mapped[bool | None]


class Parcel(Base):
    """What the warehouse is to send."""

    __tablename__ = "parcels"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int] = mapped_column(ForeignKey(Order.id))


class Change(Base):
    """The audit trail: each status that an order has had."""

    __tablename__ = "changes"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int]
    status: Mapped[str] = mapped_column(String(20))


engine = create_engine(os.environ.get("DATABASE_URL", "sqlite:///shop.db"))
sessions = sessionmaker(engine)
app = App("fastapi-shop")
simulation = Simulation(app)
db = app.sqlalchemy(sessions, Base.metadata)
payment = app.signal("payment", bool)


@event.listens_for(sessions, "before_flush")
def audit(session: Session, *_: object) -> None:
    """Record the new statuses of orders. The shop's listeners also apply to its steps."""
    for order in session.dirty:
        if isinstance(order, Order):
            statuses = inspect(order).attrs.status.history.added
            session.add_all(Change(order_id=order.id, status=status) for status in statuses)


def fill_shelves() -> None:
    """Create what is missing. A real shop would use Alembic."""
    Base.metadata.create_all(engine)
    with sessions.begin() as session:
        if session.get(Product, "tea") is None:
            session.add(Product(sku="tea", stock=100))


@app.lifespan
def database() -> Iterator[None]:
    """Fill the shelves at the first start, and close the pool at the end."""
    fill_shelves()
    yield
    engine.dispose()


@app.error(status=409)
class SoldOut(CoterieError):
    """There is not enough in stock."""


@app.error(status=402)
class NotPaid(CoterieError):
    """The payment was declined, or did not come in time."""


@db.transaction(idle_s=2)  # A node that freezes in here blocks the product for no longer than this.
def reserve(session: Session, order_id: int) -> None:
    """Take the goods off the shelf."""
    order = session.get_one(Order, order_id)
    product = session.get_one(Product, order.sku, with_for_update=True)
    if product.stock < order.quantity:
        raise SoldOut(f"only {product.stock} of {product.sku} are left")
    product.stock -= order.quantity
    order.status = "reserved"


@db.transaction(idle_s=2)
def release(session: Session, order_id: int) -> None:
    """Put the goods back."""
    order = session.get_one(Order, order_id)
    session.get_one(Product, order.sku, with_for_update=True).stock += order.quantity
    order.status = "cancelled"


@db.transaction(idle_s=2)
def refuse(session: Session, order_id: int) -> None:
    """Note that the order cannot be filled."""
    session.get_one(Order, order_id).status = "sold out"


@db.transaction(idle_s=2)
def ship(session: Session, order_id: int) -> None:
    """Hand the order to the warehouse."""
    session.add(Parcel(order_id=order_id))
    session.get_one(Order, order_id).status = "shipped"


@app.workflow
async def checkout(order_id: int) -> None:
    """Reserve the goods, wait for the payment, and ship them. Without a payment, they go back."""
    try:
        await step(reserve, order_id, undo=release)
    except SoldOut:
        await step(refuse, order_id)
        return
    if not await receive(payment, timeout_s=15 * 60):
        raise NotPaid(f"order {order_id} was not paid")
    await step(ship, order_id)


def open_session() -> Iterator[Session]:
    """Give a request its session."""
    with sessions() as session:
        yield session


RequestSession = Annotated[Session, Depends(open_session)]
api = FastAPI(lifespan=app.asgi().lifespan)


@api.post("/orders")
def place(session: RequestSession, sku: Annotated[str, Body()], quantity: Annotated[int, Body(gt=0)]) -> int:
    """Store an order and start its checkout: both, or neither."""
    if session.get(Product, sku) is None:
        raise HTTPException(404, "no such product")
    session.add(order := Order(sku=sku, quantity=quantity))
    session.flush()
    db.start(session, checkout.options(id=str(order.id)), order.id)
    session.commit()
    return order.id


@api.get("/orders/{order_id}")
def status(session: RequestSession, order_id: int) -> str:
    """Say how far an order is."""
    if (order := session.get(Order, order_id)) is None:
        raise HTTPException(404, "no such order")
    return order.status


@api.post("/webhooks/payment")
def paid(session: RequestSession, order: Annotated[int, Body()], is_paid: Annotated[bool, Body()]) -> None:
    """Pass on what the payment provider says, once: it may say it again. A real shop checks its signature."""
    waiting = update(Order).filter_by(id=order, status="reserved", is_paid=None)
    if session.connection().execute(waiting.values(is_paid=is_paid)).rowcount:
        db.signal(session, checkout.handle(str(order)), payment, is_paid)
        session.commit()
    elif (found := session.get(Order, order)) is None or found.is_paid != is_paid:
        raise HTTPException(409, "the order does not wait for a payment")


# What follows is for `coterie sim` alone. It brings a database of its own, of the kind that the URL names.


@simulation.simulated_database
def schema(_url: str) -> None:
    """Prepare the database before any node starts."""
    fill_shelves()


@simulation.workload(clients=3)
def customer() -> None:
    """Order some tea, and pay for it or not."""
    with sessions() as session:
        order = place(session, "tea", random.randint(1, 5))
    time.sleep(1)
    with sessions() as session:
        if status(session, order) == "reserved":
            paid(session, order, is_paid=random.random() < 0.7)


@simulation.always
def no_tea_is_lost() -> bool:
    """What is not on the shelf belongs to an order."""
    taken = select(func.coalesce(func.sum(Order.quantity), 0)).where(
        Order.status.in_(("reserved", "shipped"))
    )
    with sessions() as session:
        return session.scalar(select(Product.stock + taken.scalar_subquery())) == 100


@simulation.eventually(within_s=60)
def each_paid_order_has_one_parcel() -> bool:
    """No payment is forgotten, and nothing is sent twice."""
    with sessions() as session:
        orders = session.scalars(select(Order.id).filter_by(is_paid=True))
        return sorted(orders) == sorted(session.scalars(select(Parcel.order_id)))
