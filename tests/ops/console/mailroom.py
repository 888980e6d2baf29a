"""Of ten invoices, five meet an outage until the file `mended` exists, two lack a rate, three are sent."""

import asyncio
import os
import sys
from pathlib import Path

from coterie import App, Retry, receive, step

app = App("shop")
mail = app.queue("mail", concurrency=100)
approved = app.signal("approved", bool)


@app.task(queue=mail, retry=Retry(attempts=1))
async def send_invoice(order: int, customer: int) -> None:
    if order % 10 < 5 and not Path("mended").exists():
        raise ConnectionError(f"the mail server is 100% busy with order {order}")
    if order % 10 in {5, 6}:
        raise KeyError("vat_rate")


@app.workflow
async def refund(order: int) -> None:
    await receive(approved)
    raise KeyError("vat_rate")


async def print_letters() -> None:
    """Note the process, and work until the file `mended` exists."""
    Path(f"printer-{os.getpid()}").touch()
    while not Path("mended").exists():
        await asyncio.sleep(0.1)


@app.workflow
async def mailing() -> None:
    await step(print_letters)


async def send(orders: range) -> None:
    async with app.connect():
        for order in orders:
            options = send_invoice.options(
                id=f"order-{order}", attributes={"plan": ("pro", "free")[order % 2]}
            )
            await options.start(order, order % 20)


if __name__ == "__main__":
    asyncio.run(send(range(*map(int, sys.argv[1:]))))
