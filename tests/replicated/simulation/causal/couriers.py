"""Tokens that travel in events to handlers on other nodes. The simulator is the only judge."""

import random

from coterie import App
from coterie.events import Topic
from coterie.replicated import CausalMap, Register
from coterie.services import client, service
from coterie.testing import Simulation

app = App("couriers")
simulation = Simulation(app)
notes = CausalMap(app, "notes", Register[int])
written = Topic(app, "written", tuple[str, str], partitions=3, key=lambda event: event[0])


@service(app)
class Desk:
    async def write(self, key: str, number: int) -> None:
        await written.publish((key, await notes.put(key, number)))


@written.subscribe(group="copiers")
async def copy(event: tuple[str, str]) -> None:
    key, token = event
    note, token = await notes.get(key, after=token)
    await notes.put(f"{key}/copy", note.value or 0, after=token)


@simulation.workload(clients=2, pause_s=0.5)
async def author() -> None:
    await client(app, Desk).write(random.choice("abcdef"), random.getrandbits(32))
