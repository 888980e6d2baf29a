"""Of 300 charges, 249 meet an outage and 12 are declined, with one class of error. Nobody serves `gpu`."""

import asyncio
from pathlib import Path

from coterie import App, Retry

app = App("shop")


@app.task(retry=Retry(attempts=1))
def charge(order: int) -> None:
    if Path("mended").exists():
        return
    if order < 249:
        raise OSError(f"503 service unavailable for order {order}")
    if order < 261:
        raise OSError("402 card declined")


@app.task(queue=app.queue("gpu"))
async def render() -> None: ...


async def start() -> None:
    async with app.connect():
        await render.start()
        await asyncio.gather(*map(charge, range(300)), return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(start())
