"""A program with one of each part. RAISES names the part that raises, and ERROR what it raises."""

import asyncio
import errno
import logging
import os
import sqlite3
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

from coterie import App, Lease, Retry, step
from coterie.actors import Actor, actor
from coterie.events import Topic, Tumbling, View
from coterie.services import client, service
from coterie.testing import Simulation

app = App("raising")
simulation = Simulation(app)
seen = app.map("seen", int)
news = Topic(app, "news", str, partitions=1)
kept: list[asyncio.Task[None]] = []


@app.error
class Refused(Exception):
    """Callers get it by its type."""


@simulation.expected_error
class Busy(Exception):
    """It is retried."""


simulation.expected_error(LookupError)


def reach(part: str) -> None:
    if part not in os.environ.get("RAISES", "").split(","):
        return
    match os.environ.get("ERROR"):
        case "declared":
            raise ExceptionGroup("all expected", [Refused(), Busy(), KeyError()])
        case "handled":
            try:
                raise ValueError(part)
            except ValueError:
                logging.getLogger(__name__).exception("never mind")
        case "of a fault" | "while handling" as error if asyncio.get_running_loop().time() > 8:
            try:
                raise OSError(errno.EHOSTUNREACH, "no route")
            except OSError as cause:
                if error == "of a fault":
                    raise RuntimeError("the provider is away") from cause
                _ = 1 // 0
        case "no table" if asyncio.get_running_loop().time() > 8:
            sqlite3.connect(":memory:").execute("SELECT * FROM missing")
        case "no .sync":
            _ = seen.put(part, 1)
        case ".sync on the loop":
            seen.sync.put(part, 1)
        case None:
            _ = 1 // 0


async def in_background(part: str) -> None:
    reach(part)


def in_callback(_: object) -> None:
    reach("silenced")


@app.lifespan
async def opened() -> AsyncIterator[None]:
    reach("lifespan")
    kept.append(asyncio.create_task(in_background("kept task")))
    asyncio.get_running_loop().call_soon(reach, "callback")
    if "thread" in os.environ.get("RAISES", ""):
        threading.Thread(target=reach, args=("thread",)).start()
    if "silenced" in os.environ.get("RAISES", ""):
        logging.getLogger("concurrent.futures").disabled = True  # It logs what a callback raises.
        (done := Future[None]()).set_result(None)
        done.add_done_callback(in_callback)
    if "job" in os.environ.get("RAISES", ""):
        pool = ThreadPoolExecutor(1)
        pool.submit(reach, "job")
        pool.submit(reach, "seen job").add_done_callback(Future.exception)
        with suppress(ZeroDivisionError):
            await asyncio.to_thread(pool.submit(reach, "seen job").result)
    yield


@service(app)
class Desk:
    async def ask(self) -> None:
        reach("method")

    async def tell(self) -> AsyncIterator[int]:
        yield 1
        reach("stream")

    async def close(self) -> None: ...


@dataclass
class Count:
    visits: int = 0


@actor(app, idle_s=0.2)
class Guest(Actor[Count]):
    async def visit(self) -> None:
        reach("actor")

    async def on_passivate(self) -> None:
        reach("hook")


async def book() -> None:
    reach("step")


async def cancel() -> None:
    reach("undo")


async def pay() -> None:
    raise Refused


async def refund() -> None: ...


async def thank() -> None: ...


@app.workflow
async def trip() -> None:
    reach("body")
    await step(book, undo=cancel, retry=Retry(attempts=2))
    await step(pay)
    await step(thank, undo=refund)


@app.task(retry=Retry(attempts=2))
async def mail() -> None:
    reach("task")


@app.task(process=True)
def render() -> None:
    reach("worker")


@app.task
async def fax() -> None: ...


@news.subscribe(group="readers", retry=Retry(attempts=2))
async def read(text: str) -> None:
    reach("handler")


View(
    app,
    news,
    into=app.map("headlines", int),
    fold=lambda count, _: count + 1,
    initial=0,
    key=lambda text: text,
    window=Tumbling(1),
    then=lambda *_: reach("window"),
)


@Topic(app, "rumours", str).subscribe(group="gossips")
async def spread(text: str) -> None: ...


@app.every(2)
async def often() -> None:
    reach("schedule")


@app.cron("0 0 29 2 *")
async def leap_day() -> None: ...


@app.leader("chief")
async def lead(lease: Lease) -> None:
    reach("leader")


if "MISUSE" in os.environ:

    @simulation.workload
    async def confused() -> None:
        misuse = seen.put("user", "one")  # type: ignore[arg-type]
        if os.environ["MISUSE"] == "in a group":
            async with asyncio.TaskGroup() as group:
                group.create_task(misuse)
        else:
            await misuse


@simulation.workload
async def user() -> None:
    reach("workload")
    await trip.start()
    await mail.start()
    await render.start()
    await news.publish("hello")
    await seen.put("user", 1)
    for asking in (client(app, Desk).ask, client(app, Guest).for_key("ada").visit):
        with suppress(Exception):
            await asking()
    with suppress(Exception):
        _ = [each async for each in client(app, Desk).tell()]


@simulation.always
async def is_evaluated() -> object:
    match os.environ.get("RETURNS"):
        case "coroutine":
            return seen.get("nobody")
        case "none":
            return await seen.get("nobody")
        case "localhost":
            return await asyncio.open_connection("localhost", 6379)
        case "generator":
            return (count < 0 for count in (1, 2))
        case _:
            return True


@simulation.sometimes
async def a_user_came() -> bool:
    return await seen.get("user", 0) == 1


@simulation.sometimes
async def it_is_possible() -> None:
    assert "IMPOSSIBLE" not in os.environ
