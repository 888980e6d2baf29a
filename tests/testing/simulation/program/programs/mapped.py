"""Maps a task in worker processes over a few numbers, from a step."""

import asyncio
import random
import time
import uuid

import coterie
from coterie.testing import Simulation

app = coterie.App("squares")
started, total = app.map("started", int), app.map("total", int)


@app.error
class Unlucky(Exception): ...


@app.task(process=True, retry=coterie.Retry(attempts=20, longest_s=0.5))
def square(number: int) -> int:
    time.sleep(0.3)
    if number == 3:
        raise Unlucky
    return number * number


@app.task
async def square_all(name: str, count: int) -> None:
    await square.map(range(count), id=name, chunk=5)
    await started.put(name, count, ttl_s=3 * 86400)  # Time may jump, and a batch is kept for a week.
    await total.update("batches", lambda count: count + 1, default=0)


@Simulation(app).workload(clients=1)
async def sender() -> None:
    await square_all(uuid.uuid4().hex, random.randrange(12))
    await asyncio.sleep(1)


@Simulation(app).eventually(within_s=300)
async def each_input_has_exactly_one_outcome() -> None:
    assert await total.get("batches")
    for item in [item async for item in started.scan()]:
        progress = await square.batch(item.key).progress()
        assert progress.done + progress.failed == progress.total == item.value
        found = [
            each if isinstance(each, int) else type(each) async for each in square.batch(item.key).results()
        ]
        assert found == [Unlucky if n == 3 else n * n for n in range(item.value)]
