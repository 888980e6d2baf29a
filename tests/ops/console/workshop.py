"""A workshop whose runs hang, back off and fail in many ways. Run this file to start them."""

import threading
from datetime import datetime

from coterie import App, Retry, gather, step
from coterie._core.node import hangs

hangs._GRACE_S = hangs._WITHOUT_TIMEOUT_S = 1
app = App("workshop")
ONCE = Retry(attempts=1)
HOURLY = Retry(attempts=9, base_s=3600, longest_s=3600)
stock = app.map("stock", int)
ERRORS = KeyError, IndexError, TypeError, EOFError, NameError, LookupError, BufferError, RuntimeError


@app.task(queue=app.queue("syncs", per_key=1))
async def sync() -> None: ...


@app.task(retry=ONCE)
async def divide(customer: int) -> float:
    return customer / 0


@app.task(retry=ONCE)
async def parse(text: str) -> None:
    raise ValueError(text)


@app.task(retry=ONCE)
async def fail(kind: int) -> None:
    raise ERRORS[kind]("the lathe is out of order")


@app.task(retry=HOURLY)
async def notify(url: str) -> None:
    raise ConnectionError("503 from the CRM")


@app.task
async def remind(user: str, when: datetime | None, tags: list[str], ratio: float) -> None: ...


async def charge() -> None:
    raise OSError("the bank is down")


async def label() -> None:
    raise TimeoutError("the printer is off")


def stuck() -> None:
    threading.Event().wait(600)


@app.workflow
async def pay() -> None:
    await step(charge, retry=HOURLY)


@app.workflow
async def ship() -> None:
    await gather(step(label, retry=HOURLY), step(label, retry=HOURLY, key="copy"))


@app.workflow
async def hang() -> None:
    await step(stuck)


@app.task
async def open_up() -> None:
    await stock.put("tea", 3)
    for workflow in hang, pay, ship:
        await workflow.options(id="1").start()
    await divide.options(id="1").start(58)
    await parse.options(id="1").start("line one\nline two")
    await notify.options(id="1").start("https://crm.example/hook?a=1")
    await remind.options(id="1", after_s=200_000).start("ada", None, [], 1.0)
    await remind.options(id="2", after_s=200_000).start("bob", None, [], 1.0)
    for kind in range(len(ERRORS)):
        await fail.start(kind)


if __name__ == "__main__":
    open_up.sync.start().result()
