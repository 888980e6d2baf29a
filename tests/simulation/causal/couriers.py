"""Sessions that continue in event handlers on other nodes. The simulator is the only judge."""

import random

from coterie import App
from coterie.crdt import Register

app = App("couriers")
notes = app.map("notes", Register[int], consistency="causal")
written = app.topic("written", tuple[str, int], partitions=3, key=lambda event: event[0])


@app.service
class Desk:
    async def write(self, key: str, number: int) -> None:
        await notes.put(key, number)
        await written.publish((key, number))


@written.subscribe(group="copiers")
async def copy(event: tuple[str, int]) -> None:
    await notes.put(f"{event[0]}/copy", (await notes.get(event[0])).value or 0)


@app.workload(clients=2, pause_s=0.5)
async def author() -> None:
    await app.client(Desk).write(random.choice("abcdef"), random.getrandbits(32))
