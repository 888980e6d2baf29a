"""The service that the shop calls over HTTP."""

from books.models import effect

from coterie.django import app
from coterie.services import service


@service(app)
class Parcels:
    async def send(self, order: int) -> None:
        await effect("sent", order)
