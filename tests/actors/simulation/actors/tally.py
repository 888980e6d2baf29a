"""An app that asserts nothing, so that only the simulator's own oracle can find a mutant of its nodes."""

import random

from coterie import App
from coterie.actors import Actor, actor
from coterie.services import client, idempotency_key, service
from coterie.testing import Simulation

app = App("tally")
simulation = Simulation(app)


@actor(app)
class Tally(Actor[int]):
    async def add(self) -> None:
        self.state += 1

    async def read(self) -> int:
        return self.state

    async def reset(self) -> None:
        self.delete_state()
        self.remind(self.add, after_s=1)


@service(app)
class Reader:
    async def read(self, key: str) -> int:
        return await client(app, Tally).for_key(key).read()


reader = client(app, Reader)


@simulation.workload(clients=3, pause_s=0.3)
async def count() -> None:
    tally = client(app, Tally).for_key(random.choice("abc"))
    await random.choice([tally.add] * 3 + [tally.reset])()
    await reader.read(tally.key)
    with idempotency_key(str(random.randrange(20))):
        await tally.add()
