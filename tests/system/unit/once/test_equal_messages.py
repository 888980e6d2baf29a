"""An attempt may not send two equal messages, since its retry could take one for the other."""

import pytest
from virtual import virtual

from coterie import App, receive
from coterie.errors import InvalidArgument
from coterie.events import Topic
from coterie.testing import Cluster

app = App("shop")
news, ping, never = Topic(app, "news", int), app.signal("ping", int), app.signal("never", None)


@app.task
async def add(amount: int) -> None: ...


@app.workflow
async def listen() -> None:
    await receive(never)


REFUSED = {
    "start": lambda _: add.start(10),
    "publish": lambda _: news.publish(10),
    "signal": lambda _: listen.handle("1").signal(ping, 10),
}
ALLOWED = {
    "other values": add.start,
    "start with ids": lambda number: add.options(id=str(number)).start(10),
    "start with one id": lambda _: add.options(id="one").start(10),
    "debounced": lambda _: add.options(id="one", debounce_s=1).start(10),
    "awaited": lambda _: add(10),
    "publish with ids": lambda number: news.publish(10, id=str(number)),
    "bulk": lambda number: news.publish_many([number, number]),
    "signal with ids": lambda number: listen.handle("1").signal(ping, 10, id=str(number)),
}


@app.task
async def send_twice(how: str) -> None:
    for number in range(2):
        await (REFUSED | ALLOWED)[how](number)


@virtual
async def test_the_second_of_two_equal_messages_needs_an_id() -> None:
    async with Cluster(app, nodes=1):
        await listen.options(id="1").start()
        for how in ALLOWED:
            await send_twice(how)
        for how in REFUSED:
            with pytest.raises(InvalidArgument, match=f"'{how} .* repeats an equal message.*id="):
                await send_twice(how)
