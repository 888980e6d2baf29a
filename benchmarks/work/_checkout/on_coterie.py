"""The checkout on Coterie, with its books in strong maps. `coterie run` serves it with default settings."""

from coterie import App, CoterieError, Retry, Transaction, step, step_key
from coterie.errors import Outcome
from coterie.services import service

from . import ATTEMPTS, RETRY_S, Order, pay

app = App("shop")
stock, sales, parcels = app.map("stock", int), app.map("sales", Order), app.map("parcels", int)


@app.error(status=409)
class SoldOut(CoterieError):
    default_outcome = Outcome.NOT_APPLIED


@app.error(status=402)
class Declined(CoterieError):
    default_outcome = Outcome.NOT_APPLIED


@app.transactional
async def reserve(txn: Transaction, order: Order) -> None:
    left = await txn.get(stock, order.sku, 0)
    if left < order.quantity:
        raise SoldOut(order.sku)
    txn.put(stock, order.sku, left - order.quantity)
    txn.put(sales, order.id, order)


@app.transactional
async def release(txn: Transaction, order: Order) -> None:
    txn.put(stock, order.sku, await txn.get(stock, order.sku, 0) + order.quantity)
    txn.delete(sales, order.id)


async def charge(order: Order) -> None:
    if not await pay("charge", step_key(), order):
        raise Declined(order.id)


async def refund(order: Order) -> None:
    await pay("void", step_key(), order)


@app.transactional
async def ship(txn: Transaction, order: Order) -> None:
    txn.put(parcels, order.id, await txn.get(parcels, order.id, 0) + 1)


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
