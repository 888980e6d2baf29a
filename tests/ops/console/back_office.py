"""A program that has only tasks: some fail, some succeed at the third attempt, and imports pile up."""

import asyncio
import random
import time
from collections import Counter
from datetime import date
from pathlib import Path

from coterie import App, Retry

app = App("shop")
mail = app.queue("mail", concurrency=10, per_node=4)
heavy = app.queue("heavy", concurrency=2)
source = app.query("source", str)
log = app.output("log", str)
calls: Counter[str] = Counter()


@app.task(queue=mail, retry=Retry(attempts=3))
def send_invoice(order: int, to: str) -> None:
    time.sleep(random.uniform(0.05, 0.4))
    calls[to] += 1
    if to.endswith(".invalid") and not Path("mended").exists():
        raise ConnectionError("the mail server does not answer")
    if to.startswith("busy") and calls[to] < 3:
        raise TimeoutError("try again later")


@app.task(queue=heavy)
async def import_file(path: str) -> None:
    await source.report(f"https://files.example/{path}")
    for number in range(3600):
        await log.write(f"row {number}\n")
        await asyncio.sleep(1)


@app.task(retry=Retry(attempts=1))
def monthly_report(month: date) -> None:
    time.sleep(random.uniform(0.5, 2))
    if month.month == 2:
        raise KeyError("exchange_rate")


async def start_some() -> None:
    async with app.connect():
        for order, to in enumerate(["ada@example.org", "busy@example.org", "bob@example.invalid"] * 3):
            await send_invoice.options(id=f"order-{order}").start(order, to.replace("@", f"{order}@"))
        for number in range(5):
            await import_file.options(id=f"prices-{number}").start(f"uploads/prices-{number}.csv")
        for month in (1, 2, 3):
            await monthly_report.start(date(2026, month, 1))


if __name__ == "__main__":
    asyncio.run(start_some())
