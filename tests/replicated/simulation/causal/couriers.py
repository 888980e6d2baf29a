"""Sessions that continue in event handlers on other nodes. The simulator is the only judge."""

import random

from coterie import App
from coterie.events import Topic
from coterie.replicated import CausalMap, Register
from coterie.services import client, service
from coterie.testing import Simulation

app = App("couriers")
simulation = Simulation(app)
notes = CausalMap(app, "notes", Register[int])
written = Topic(app, "written", tuple[str, int], partitions=3, key=lambda event: event[0])


@service(app)
class Desk:
    async def write(self, key: str, number: int) -> None:
        await notes.put(key, number)
        await written.publish((key, number))


@written.subscribe(group="copiers")
async def copy(event: tuple[str, int]) -> None:
    await notes.put(f"{event[0]}/copy", (await notes.get(event[0])).value or 0)


@simulation.workload(clients=2, pause_s=0.5)
async def author() -> None:
    await client(app, Desk).write(random.choice("abcdef"), random.getrandbits(32))
