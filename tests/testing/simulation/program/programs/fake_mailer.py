"""A task that mails through a fake behind `httpx.MockTransport`. With OUTSIDE_BUG, a retry mails again."""

import os
import uuid

import httpx

from coterie import App
from coterie.testing import Simulation

app = App("mailer")
simulation = Simulation(app)
sent = app.map("sent", str)


async def fake(request: httpx.Request) -> httpx.Response:
    await sent.put(request.url.params["key"], request.url.params["to"])
    return httpx.Response(202)


mail = httpx.AsyncClient(transport=httpx.MockTransport(fake))


@app.task
async def welcome(user: str) -> None:
    key = uuid.uuid4().hex if os.environ.get("OUTSIDE_BUG") else user
    await mail.post("https://mail.example/send", params={"to": user, "key": key})


@simulation.workload(clients=2)
async def sign_up() -> None:
    await welcome.run(uuid.uuid4().hex)


@simulation.always
async def nobody_is_welcomed_twice() -> None:
    users = [item.value async for item in sent.scan()]
    assert len(users) == len(set(users))
