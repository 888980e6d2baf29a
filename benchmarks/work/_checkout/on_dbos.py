"""The checkout on DBOS: a workflow whose id is that of the order, called directly and not through a queue.

Its transactions go through a datasource, at READ COMMITTED, which the SQL allows and which saves retries. It
is synchronous, since DBOS hands each checkpoint of an asynchronous workflow to a thread. Each worker has a
stable executor id and recovers its workflows when it starts again, so its start decides the interruption.
Conductor, which is a separate product, would hand them to the other worker, by default after 60 s.
"""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict

import uvloop
from dbos import DBOS, SetWorkflowID, SQLAlchemyDatasource, error
from sqlalchemy import text

from . import ATTEMPTS, DECLINED, RETRY_S, SOLD_OUT, Order, pay_sync, serve

URL, ME = os.environ["SHOP_DATABASE"], os.environ["SHOP_PORT"]
DBOS(config={"name": "shop", "system_database_url": URL, "executor_id": ME, "log_level": "ERROR"})
books = SQLAlchemyDatasource.create(URL, engine_kwargs={"pool_size": 12, "pool_pre_ping": False})
threads = ThreadPoolExecutor(32)


@books.transaction(isolation_level="READ COMMITTED")
def write(statement: str, order: Order) -> bool:
    return bool(books.sql_session().scalar(text(statement), asdict(order)))


@DBOS.step(retries_allowed=True, max_attempts=ATTEMPTS, interval_seconds=RETRY_S)
def payment(action: str, order: Order) -> bool:
    return pay_sync(action, order.id, order)


@DBOS.workflow()
def checkout(order: Order) -> str:
    if not write("SELECT reserve(:id, :sku, :quantity, :amount)", order):
        return SOLD_OUT
    try:
        paid = payment("charge", order)
    except error.DBOSMaxStepRetriesExceeded:
        paid = False
        payment("void", order)
    write("SELECT ship(:id)" if paid else "SELECT release(:id)", order)
    return f"receipt-{order.id}" if paid else DECLINED


def buy(order: Order) -> str:
    with SetWorkflowID(order.id):
        return str(checkout(order))


if __name__ == "__main__":
    DBOS.launch()
    uvloop.run(serve(lambda order: asyncio.wrap_future(threads.submit(buy, order))))
