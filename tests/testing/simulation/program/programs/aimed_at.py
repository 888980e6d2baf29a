"""Programs whose bugs show only if a fault meets one operation, or two clients meet each other."""

import asyncio
import uuid
from collections import Counter
from contextlib import suppress

from coterie import App, CoterieError
from coterie.events import Topic
from coterie.services import client, service
from coterie.testing import Simulation

late = App("late")
holds = late.map("holds", bool)
released = late.map("released", bool)


@Simulation(late).workload
async def holds_a_room() -> None:
    """Take back a write that has failed. But it may still be on its way."""
    room = uuid.uuid4().hex
    try:
        await holds.put(room, True)
    except CoterieError:
        await holds.delete(room)
        await released.put(room, True)


@Simulation(late).always
async def what_was_released_is_free() -> None:
    async for room in released.scan():
        assert await holds.get(room.key) is None


published = App("published")
mails = Topic(published, "mails", str, partitions=1)
sent = published.map("sent", str)


@Simulation(published).workload
async def mails_again() -> None:
    """Repeat a publish whose outcome is unknown."""
    mail = uuid.uuid4().hex
    try:
        await mails.publish(mail)
    except CoterieError:
        await mails.publish(mail)


@mails.subscribe(group="sender")
async def send(mail: str) -> None:
    await sent.put(uuid.uuid4().hex, mail)


@Simulation(published).always
async def no_mail_is_sent_twice() -> None:
    assert max(Counter([each.value async for each in sent.scan()]).values(), default=0) <= 1


called = App("called")
tickets = called.map("tickets", str)


@service(called)
class Office:
    async def issue(self, guest: str) -> None:
        with suppress(CoterieError):
            await tickets.put(uuid.uuid4().hex, guest)


office = client(called, Office)


@Simulation(called).workload
async def asks_again() -> None:
    """Repeat a call whose outcome is unknown."""
    guest = uuid.uuid4().hex
    try:
        await office.issue(guest)
    except CoterieError:
        await office.issue(guest)


@Simulation(called).always
async def nobody_has_two_tickets() -> None:
    assert max(Counter([each.value async for each in tickets.scan()]).values(), default=0) <= 1


rare = App("rare")
boxes = rare.map("boxes", int)


@Simulation(rare).workload(pause_s=0.1)
async def moves_once() -> None:
    """Write the same map hundreds of times, and once move something with two writes."""
    await boxes.put("busy", 0)
    if asyncio.get_running_loop().time() > 8 and await boxes.get("moving") is None:
        await move()


async def move() -> None:
    await boxes.put("moving", 1)
    await boxes.put("moved", 1)


@Simulation(rare).eventually(within_s=1)
async def the_move_is_whole() -> None:
    assert await boxes.get("moving") == await boxes.get("moved")


race = App("race")
doors = race.map("doors", int)


@Simulation(race).workload(clients=2, pause_s=5)
async def enters(number: int) -> None:
    """Two clients that seldom come, and are inside for a millisecond."""
    await doors.put("last", number)
    assert await doors.get("last") == number


sound = App("sound")
visits = sound.map("visits", bool)


@service(sound)
class Desk:
    async def visit(self) -> None:
        await visits.put(uuid.uuid4().hex, True)


desk = client(sound, Desk)


@Simulation(sound).workload
async def visitor() -> None:
    await desk.visit()


@Simulation(sound).always
def all_is_well() -> bool:
    return True
