"""An inn with small troubles on every page. Most of them end once the file `mended` exists."""

import asyncio
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path

from coterie import App, Retry, SchedulePolicy, sleep, step
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.replicated import EventualMap, Register
from coterie.services import client, service

app = App("inn")
ONCE = Retry(attempts=1)
towels = app.map("towels", int)
wishes = EventualMap(app, "wishes", Register[str])
bookings = Topic(app, "bookings", str, partitions=1)


def fail_until_mended(message: str) -> None:
    if not Path("mended").exists():
        raise OSError(message)


@app.task(retry=ONCE)
async def order_linen() -> None:
    raise OSError("the laundry in Bregenz does not answer its telephone")


@app.task
async def wake(at: datetime) -> str:
    return at.isoformat()


@app.task
async def lock_rooms(rooms: int) -> None:
    async with AsyncExitStack() as held:
        for room in range(rooms):
            await held.enter_async_context(app.lock(f"room-{room:03}"))
        await asyncio.Event().wait()


@app.task
async def share_keys(first: str, second: str) -> None:
    """Two runs that take the locks in opposite orders are a deadlock."""
    async with app.lock(first):
        await towels.put(first, 1)
        while not await towels.get(second):
            await asyncio.sleep(0.1)
        async with app.lock(second):
            pass


@app.cron("0 3 1 1 *", policy=SchedulePolicy(tries=1))
async def close_the_year() -> None:
    await towels.put("counted", 1)
    fail_until_mended("the printer has no paper")


async def book(room: str) -> None:
    await asyncio.sleep(1)


async def free(room: str) -> None: ...


async def greet() -> None:
    await sleep(0.1)
    fail_until_mended("nobody is at the desk")


@app.workflow
async def stay() -> None:
    """The bug in `greet` undoes `book`, so a retry skips that step and books again."""
    async with asyncio.TaskGroup() as group:
        group.create_task(step(book, "attic", undo=free))
        group.create_task(greet())


@bookings.subscribe(group="porter", retry=ONCE)
async def carry(_guest: str) -> None:
    raise OSError("the lift is stuck")


@actor(app, recovery_attempts=1)
class Guest(Actor[int]):
    async def arrive(self) -> None:
        self.remind(self.call, after_s=0.01)

    async def call(self) -> None:
        raise OSError("the bell is broken")


@service(app)
class Desk:
    async def pay(self) -> None:
        raise KeyError("vat")


@app.task
async def open_up() -> None:
    await towels.put("attic", 2)
    await wishes.put("ada", "a quiet room")
    await bookings.publish("ada")
    await client(app, Guest).for_key("ada").arrive()
    await order_linen.options(id="1").start()
    await wake.options(id="far", at=datetime(2036, 7, 15, 12, tzinfo=UTC)).start(datetime.now(UTC))


if __name__ == "__main__":
    open_up.sync.start().result()
