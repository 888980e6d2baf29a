"""The service that the shop calls over HTTP, and a workflow that waits for ever."""

import os
from pathlib import Path

from books.models import effect

from coterie import step
from coterie.django import app
from coterie.errors import Unavailable
from coterie.services import service


@service(app)
class Parcels:
    async def send(self, order: int) -> None:
        await effect("sent", order)


async def unbook(_kind: str, number: int) -> None:
    await effect("unbooked", number)


def call_the_carrier() -> None:
    with Path("calls-to-the-carrier").open("a") as calls:
        print(os.environ["PROCESS"], file=calls)
    raise Unavailable("the carrier has closed down")


@app.workflow
async def pickup(number: int) -> None:
    await step(effect, "booked", number, undo=unbook)
    await step(call_the_carrier, interruptible=True)
