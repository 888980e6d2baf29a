"""Of ten invoices, seven fail until the file `mended` exists, two fail in other ways, and one is sent."""

import asyncio
import sys
from pathlib import Path

from coterie import App, Retry

app = App("shop")
mail = app.queue("mail", concurrency=100)


@app.task(queue=mail, retry=Retry(attempts=1))
def send_invoice(order: int, customer: int) -> None:
    if order % 10 == 7:
        raise KeyError("vat_rate")
    if order % 10 == 8:
        raise ValueError(f"the order {order} has no address")
    if order % 10 == 9:
        return
    if not Path("mended").exists():
        raise ConnectionError("the mail server does not answer")
    with Path("mended").open("a") as sent:
        sent.write(f"{order}\n")


@app.task(retry=Retry(attempts=10, base_s=3600))
async def sync_stock() -> None:
    raise OSError("the warehouse is closed")


async def start(orders: int) -> None:
    async with app.connect():
        await sync_stock.options(id="night").start()
        for first in range(0, orders, 100):
            await asyncio.gather(
                *(send_invoice.options(id=f"order-{first + n}").start(first + n, n) for n in range(100))
            )


if __name__ == "__main__":
    asyncio.run(start(int(sys.argv[1])))
