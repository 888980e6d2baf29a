"""Streams of numbers, some of which their readers leave early, with nothing wrong."""

import asyncio
import random
from collections.abc import AsyncIterator

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

app = App("streaming")
simulation = Simulation(app)


@service(app)
class Numbers:
    async def count(self, to: int) -> AsyncIterator[int]:
        for number in range(to):
            if random.random() < 0.2:
                await asyncio.sleep(0.1 * random.random())
            yield number


_numbers = client(app, Numbers)


@simulation.workload(clients=3, pause_s=0.2)
async def reads() -> None:
    wanted = random.choice((0, 3, 10, 100))
    leaves_at = random.randrange(2 * wanted + 1)
    async for number in _numbers.count(wanted):
        if number == leaves_at:
            break
