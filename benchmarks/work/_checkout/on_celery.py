"""The checkout on Celery: one idempotent task that is acknowledged late. Its progress is in the SQL alone.

A chain of tasks would cost a message for each step. The broker is RabbitMQ, Celery's default: it delivers the
tasks of a dead worker again at once, where Redis waits for a visibility timeout. Messages are persistent.
Nobody waits for their confirmation and results are not synced, since a buyer without an answer asks again.
Results go through Valkey: the `rpc` backend would create and delete a queue for each order.
A worker is a prefork pool (`work`) and an HTTP endpoint (`serve`), which are killed together.
"""

import asyncio
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import uvloop
from celery import Celery, signals

from . import ATTEMPTS, DECLINED, RETRY_S, SOLD_OUT, Order, pay_sync, ready, serve
from .books import commit

BROKER, RESULTS = os.environ["SHOP_SERVER"].split()
app = Celery("shop", broker=BROKER, backend=RESULTS)
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, worker_enable_remote_control=False)
threads = ThreadPoolExecutor(12)


@app.task(name="checkout", bind=True, max_retries=None)
def checkout(task: Any, *fields: Any) -> str:
    order = Order(*fields)
    if not commit("SELECT reserve(:id, :sku, :quantity, :amount)", order):
        return SOLD_OUT
    action = "charge" if task.request.retries < ATTEMPTS else "void"
    try:
        paid = pay_sync(action, order.id, order) and action == "charge"
    except ConnectionError as error:
        raise task.retry(countdown=RETRY_S * 2**task.request.retries) from error
    commit("SELECT ship(:id)" if paid else "SELECT release(:id)", order)
    return f"receipt-{order.id}" if paid else DECLINED


def buy(order: Order) -> str:
    return str(checkout.delay(*vars(order).values()).get(timeout=60))


if __name__ == "__main__":
    if sys.argv[1] == "work":
        signals.worker_ready.connect(ready)
        alone = ["--without-mingle", "--without-gossip", "--without-heartbeat"]
        app.worker_main(["--quiet", "worker", "--concurrency=4", "--loglevel=error", *alone])
    else:
        uvloop.run(serve(lambda order: asyncio.wrap_future(threads.submit(buy, order))))
