"""A program that has only jobs: some fail, some succeed at the third attempt, and imports pile up."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from datetime import date
from pathlib import Path

from coterie import App, Retry, step

app = App("shop")
mail = app.queue("mail", concurrency=10)
heavy = app.queue("heavy", concurrency=2)
calls: Counter[str] = Counter()


async def deliver(to: str) -> None:
    await asyncio.sleep(random.uniform(0.05, 0.4))
    calls[to] += 1
    if to.endswith(".invalid") and not Path("mended").exists():
        raise ConnectionError("the mail server does not answer")
    if to.startswith("busy") and calls[to] < 3:
        raise TimeoutError("try again later")


async def load(path: str) -> None:
    await asyncio.sleep(3600)


async def render(month: date) -> None:
    await asyncio.sleep(random.uniform(0.5, 2))
    if month.month == 2:
        raise KeyError("exchange_rate")


@app.workflow(queue=mail)
async def send_invoice(order: int, to: str) -> None:
    await step(deliver, to, retry=Retry(attempts=3))


@app.workflow(queue=heavy)
async def import_file(path: str) -> None:
    await step(load, path)


@app.workflow
async def monthly_report(month: date) -> None:
    await step(render, month, retry=Retry(attempts=1))


async def start_some() -> None:
    async with app.connect():
        for order, to in enumerate(["ada@example.org", "busy@example.org", "bob@example.invalid"] * 3):
            await send_invoice.start(order, to.replace("@", f"{order}@"), id=f"order-{order}")
        for number in range(5):
            await import_file.start(f"uploads/prices-{number}.csv", id=f"prices-{number}")
        for month in (1, 2, 3):
            await monthly_report.start(date(2026, month, 1))


if __name__ == "__main__":
    asyncio.run(start_some())
