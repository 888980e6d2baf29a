"""An app that asserts nothing, so that only the simulator's own oracle can find a mutant of its nodes."""

import random

from coterie import Actor, App, idempotency_key

app = App("tally")


@app.actor
class Tally(Actor[int]):
    async def add(self) -> None:
        self.state += 1

    async def read(self) -> int:
        return self.state

    async def reset(self) -> None:
        self.delete_state()
        self.remind(self.add, after_s=1)


@app.service
class Reader:
    async def read(self, key: str) -> int:
        return await app.client(Tally).for_key(key).read()


reader = app.client(Reader)


@app.workload(clients=3, pause_s=0.3)
async def count() -> None:
    tally = app.client(Tally).for_key(random.choice("abc"))
    await random.choice([tally.add] * 3 + [tally.reset])()
    await reader.read(tally.key)
    with idempotency_key(str(random.randrange(20))):
        await tally.add()
