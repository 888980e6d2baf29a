"""Sends a `Decimal` under `Any` to a task that says what it got. The argument names the part to play."""

import asyncio
import os
import sys
from contextlib import AsyncExitStack
from decimal import Decimal
from typing import Any

from coterie import App, Node, NodeConfig
from coterie.errors import DeadlineExceeded

app = App("pricing")


@app.task
async def show(row: dict[str, Any]) -> str:
    return repr(row["price"])


async def main(part: str) -> None:
    row = {"price": Decimal(12)}
    async with AsyncExitStack() as stack:
        if part not in {"ask", "start"}:
            node = Node(app, NodeConfig(engine=os.environ["COTERIE_ENGINE"], http="off"))
            await node.start()
            stack.push_async_callback(node.close)
        await stack.enter_async_context(app.connect())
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
