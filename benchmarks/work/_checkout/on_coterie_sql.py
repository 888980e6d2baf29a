"""The checkout on Coterie, with its books in SQL: `@db.transaction`, and the same statements as on DBOS."""

from dataclasses import asdict

from sqlalchemy import MetaData, text
from sqlalchemy.orm import Session

from coterie import App, CoterieError, Retry, step, step_key
from coterie.errors import Outcome
from coterie.services import service

from . import ATTEMPTS, RETRY_S, Order, pay
from .books import engine

app = App("shop")
metadata = MetaData()
db = app.sqlalchemy(engine, metadata)
metadata.create_all(engine)


@app.error(status=409)
class SoldOut(CoterieError):
    default_outcome = Outcome.NOT_APPLIED


@app.error(status=402)
class Declined(CoterieError):
    default_outcome = Outcome.NOT_APPLIED


@db.transaction
def reserve(session: Session, order: Order) -> None:
    if not session.scalar(text("SELECT reserve(:id, :sku, :quantity, :amount)"), asdict(order)):
        raise SoldOut(order.sku)


@db.transaction
def release(session: Session, order: Order) -> None:
    session.execute(text("SELECT release(:id)"), asdict(order))


async def charge(order: Order) -> None:
    if not await pay("charge", step_key(), order):
        raise Declined(order.id)


async def refund(order: Order) -> None:
    await pay("void", step_key(), order)


@db.transaction
def ship(session: Session, order: Order) -> None:
    session.execute(text("SELECT ship(:id)"), asdict(order))


@app.workflow
async def checkout(order: Order) -> str:
    await step(reserve, order, undo=release)
    await step(charge, order, undo=refund, retry=Retry(attempts=ATTEMPTS, base_s=RETRY_S))
    await step(ship, order, pivot=True)
    return f"receipt-{order.id}"


@service(app)
class Shop:
    async def buy(self, order: Order) -> str:
        return await checkout.options(id=order.id).run(order)
