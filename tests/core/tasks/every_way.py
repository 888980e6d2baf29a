"""One function as three tasks: on the event loop, on a thread and in a worker process."""

import decimal
import logging
from contextvars import ContextVar

from payload_codecs import Encrypting

from coterie import App, Retry, current_run, principal
from coterie.errors import NotFound

app = App("ways", payload_codec=Encrypting())
customer = ContextVar("customer", default="nobody")
RETRY = Retry(attempts=2, base_s=0.001)


def look_up_the_rate(order: str) -> None:
    if order == "bug":
        raise ZeroDivisionError("no rate")
    if order == "missing":
        raise NotFound("no such country")


def work(order: str) -> dict[str, str]:
    look_up_the_rate(order)
    run = current_run()
    seen = {
        "order": order[:100],
        "customer": customer.get(),
        "precision": str(decimal.getcontext().prec),
        "principal": str(principal()),
        "name": run.name,
        "id": run.id,
        "attempt": str(run.attempt),
    }
    logging.getLogger("ways").warning("working")
    customer.set("the previous run")
    decimal.getcontext().prec = 3
    if order == "flaky" and run.attempt == 1:
        raise OSError("busy")
    return seen


@app.task(retry=RETRY)
async def loop(order: str) -> dict[str, str]:
    return work(order)


@app.task(retry=RETRY)
def thread(order: str) -> dict[str, str]:
    return work(order)


@app.task(retry=RETRY, process=True)
def process(order: str) -> dict[str, str]:
    return work(order)
