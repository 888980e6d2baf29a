"""Sends a `Decimal` under `Any` to a task that says what it got. The argument names the part to play."""

import asyncio
import sys
from decimal import Decimal
from typing import Any

from coterie import App
from coterie.errors import DeadlineExceeded

app = App("pricing")


@app.task
async def show(row: dict[str, Any]) -> str:
    return repr(row["price"])


async def main(part: str) -> None:
    row = {"price": Decimal(12)}
    async with app.connect() if part in {"ask", "start"} else app.node():
        if part == "serve":
            print("ready", flush=True)
            await asyncio.to_thread(sys.stdin.read)
        elif part == "ask":
            print(await show(row))
        elif part == "start":
            await show.options(id="later").start(row)
        else:
            try:
                print(await show.handle("later").result(timeout_s=2 if part == "try" else 60))
            except DeadlineExceeded:
                print("not run")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
