"""A program that every release from 0.3 on can run, on the engine in `COTERIE_ENGINE`.

`python bookshop.py begin` leaves work in every state, and dies. `finish` completes that work, and checks that
nothing was lost or repeated. Data that `begin` wrote is committed, so nothing in it may expire. `SALES_TOPIC`
may name a Kafka topic for the sales.
"""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from coterie import App, CoterieError, Node, NodeConfig, Retry, Tick, receive, sleep, step, step_key
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client

IS_OLD = sys.argv[-1] == "begin"
CENTURY_S = 100 * 365 * 86400
PAUSE_S = 15
"""How long timers run. `begin` has to end in that time."""

app = App("bookshop")
totals = app.map("totals", int)
keys = app.map("keys", str)
paid = app.signal("paid", int)
wrapped = app.signal("wrapped", str)
sales = Topic(app, "sales", int, partitions=1, retention_s=CENTURY_S, at=os.environ.get("SALES_TOPIC", ""))
press = app.queue("press", concurrency=1)

calls: list[str] = []
ticks: list[float] = []


async def note(what: str) -> None:
    calls.append(what)


async def undo(what: str) -> None:
    calls.append(f"undo {what}")


async def count(name: str, amount: int = 1) -> None:
    await totals.update(name, lambda total: total + amount, default=0)


async def hang(what: str) -> None:
    """Keep the caller running until the old program dies."""
    await note(what)
    if IS_OLD:
        await asyncio.Event().wait()


@app.task
async def measure(name: str, text: str = "") -> int:
    await note(name)
    return len(text)


@app.task(queue=press)
async def print_book(title: str) -> bool:
    await count("printed")
    await keys.put(title, step_key())
    proof = await measure.start(f"proof of {title}", title)
    assert await proof.result() == len(title)
    await hang(f"print {title}")
    return await keys.get(title) == step_key()


@app.task(retry=Retry(attempts=1))
async def fail() -> None:
    await count("failed")
    if IS_OLD:
        raise OSError("out of paper")


@app.task(retry=Retry(attempts=100, base_s=PAUSE_S, longest_s=PAUSE_S))
async def flaky() -> None:
    await count("flaky")
    await note("flaky")
    if IS_OLD:
        raise OSError("out of ink")


@app.workflow
async def order(name: str) -> str:
    await step(note, f"reserve {name}", undo=undo)
    pages = await step(measure, f"measure {name}", "x" * 100_000)
    cents = await receive(paid)
    return f"{pages} {cents} {await receive(wrapped)}"


@app.workflow
async def gift() -> str:
    return await step(remind, "child")


@app.workflow
async def remind(name: str, lap: int = 0) -> str:
    await step(note, f"{name} {lap}")
    if lap == 0:
        return await remind.continue_as_new(name, 1)
    await sleep(PAUSE_S)
    await step(note, f"{name} woke")
    return name


@app.workflow
async def refund() -> None:
    await step(note, "refund", undo=hang)
    await receive(paid)


@app.workflow
async def buggy() -> str:
    await step(note, "before the bug")
    if IS_OLD:
        raise KeyError("a bug")
    return "fixed"


async def ask_supplier() -> None:
    raise ValueError("out of print")


@app.workflow
async def reorder() -> int:
    await step(note, "reorder", undo=undo)
    with suppress(ValueError):
        await step(ask_supplier, retry=Retry(attempts=1))
    return await receive(paid)


@sales.subscribe(group="books")
async def book(cents: int) -> None:
    await count("sales", cents)
    if cents == 20:
        await hang("booking")


@app.every(1)
async def sweep(tick: Tick) -> None:
    ticks.append(tick.due)


@dataclass
class Items:
    count: int = 0


@actor(app)
class Cart(Actor[Items]):
    async def add(self) -> int:
        self.state.count += 1
        if IS_OLD:
            self.remind(self._expire, after_s=PAUSE_S)
        return self.state.count

    async def _expire(self) -> None:
        await note("reminder")


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.02)


async def error_of(result: Awaitable[Any]) -> str:
    try:
        await result
    except CoterieError as error:
        return f"{type(error).__name__}: {error}"
    raise AssertionError("it has succeeded")


async def begin() -> None:
    await measure.options(id="done").run("done", "abc")
    await error_of(fail.options(id="failed").run())
    await error_of(buggy.options(id="parked").run())
    for name in ("ann", "bob", "eve"):
        await order.options(id=name, attributes={"customer": name}).start(name)
    await order.handle("ann").signal(wrapped, "red")
    await reorder.options(id="caught").start()
    await refund.options(id="undoing").start()
    await print_book.options(id="running").start("Emma")
    for cents in (1, 20, 300):
        await sales.publish(cents)
    await until(lambda: {"measure ann", "measure bob", "measure eve", "print Emma", "booking"} <= set(calls))
    await print_book.options(id="queued").start("Ulysses")
    await order.handle("eve").cancel()
    await error_of(order.handle("eve").result())
    await until(lambda: "refund" in calls)
    await refund.handle("undoing").cancel()

    await measure.options(id="scheduled", after_s=PAUSE_S).start("scheduled")
    await measure.options(id="distant", after_s=CENTURY_S / 2).start("distant")
    await flaky.options(id="retrying").start()
    await gift.options(id="parent").start()
    await client(app, Cart).for_key("ann").add()
    await until(lambda: ticks and {"flaky", "child 1"} <= set(calls) and calls.count("refund") == 2)
    await asyncio.sleep(3)  # Waiting runs are unloaded.
    assert "scheduled" not in calls, "this machine is too slow for PAUSE_S"
    os._exit(0)


async def finish() -> None:
    assert await measure.options(id="done").run("done", "abc") == 3
    assert "out of paper" in await error_of(fail.handle("failed").result())
    await fail.handle("failed").retry()
    await fail.handle("failed").result()
    assert "Parked" in await error_of(buggy.handle("parked").result())
    await buggy.handle("parked").retry()
    assert await buggy.handle("parked").result() == "fixed"
    await reorder.handle("caught").signal(paid, 7)
    assert await reorder.handle("caught").result() == 7

    await order.handle("ann").signal(paid, 5)
    assert await order.handle("ann").result() == "100000 5 red"
    await order.handle("bob").cancel()
    for run in (order.handle("bob"), order.handle("eve"), refund.handle("undoing")):
        assert "Cancelled" in await error_of(run.result())
    assert await print_book.handle("running").result()
    assert await print_book.handle("queued").result()
    await measure.handle("scheduled").result()
    assert (await measure.handle("distant").status()).status == "scheduled"
    await flaky.handle("retrying").result()
    assert await gift.handle("parent").result() == "child"
    assert await client(app, Cart).for_key("ann").add() == 2
    await until(lambda: ticks and "reminder" in calls)
    while await totals.get("sales", 0) < 321:
        await asyncio.sleep(0.02)

    books = {item.key: item.value async for item in totals.scan()}
    assert books == {"printed": 2, "failed": 1, "flaky": 1, "sales": 321}, books
    interrupted = ["print Emma", "booking", "refund", "flaky"]
    new = ["proof of Ulysses", "print Ulysses", "undo reserve bob", "scheduled", "child woke", "reminder"]
    assert sorted(calls) == sorted(interrupted + new), calls


async def serve() -> None:
    print("serving", flush=True)
    await asyncio.to_thread(sys.stdin.read)


async def start_late(engine: str) -> None:
    """Be a web process that nobody stops, and start runs when the input ends."""
    async with app.connect(engine):
        await measure.start("early")
        await serve()
        await measure.options(id="late", timeout_s=600).start("late", "x" * 100_000)
        await measure.options(id="later", after_s=1).start("later")


async def finish_late() -> None:
    await serve()
    assert await measure.handle("late").result() == 100_000
    await measure.handle("later").result()
    assert sorted(calls) == ["early", "late", "later"], calls


async def main(part: str) -> None:
    engine = os.environ["COTERIE_ENGINE"]
    if part == "start_late":
        await start_late(engine)
        return
    node = Node(app, NodeConfig(engine=engine, http="off"))
    await node.start()
    try:
        async with app.connect(engine), asyncio.timeout(120):
            await {"begin": begin, "finish": finish, "finish_late": finish_late, "serve": serve}[part]()
    finally:
        await node.close()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
