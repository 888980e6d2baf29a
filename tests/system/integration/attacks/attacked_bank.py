"""A program with rules and encryption, for hosts that are attacked over HTTPS."""

import sys
from collections.abc import AsyncIterator

from cryptography.fernet import Fernet

from coterie import App, principal
from coterie._ops.http import config as gateway_config
from coterie.access import Role, allow, grant, restrict
from coterie.events import Topic
from coterie.services import service


class Encrypting:
    fernet = Fernet("kQ3v9ZtL0pXw7RbN5mYc2HsD8fJg4UaEkQ3v9ZtL0pU=")
    encode, decode = fernet.encrypt, fernet.decrypt


if "pytest" not in sys.modules:  # On a host, whose settings shorten a limit.
    gateway_config._FIXED_LIMITS = ()

app = App("bank", payload_codec=Encrypting())
CUSTOMER = grant(app, Role("customer"), to=["user:ada", "service:*", "cert:localhost"])
boxes = restrict(app, app.map("boxes", str), write=CUSTOMER)
visits = Topic(app, "visits", str, partitions=1, publish=CUSTOMER, subscribe=CUSTOMER)


@service(app)
class Bank:
    @allow(CUSTOMER)
    async def who(self) -> str:
        return str(principal())

    @allow(CUSTOMER)
    async def put(self, key: str, what: str) -> None:
        await boxes.put(key, what)
        await visits.publish(what)

    @allow(CUSTOMER)
    async def all(self) -> dict[str, str]:
        return {item.key: item.value async for item in boxes.scan()}

    @allow(CUSTOMER)
    async def follow(self) -> AsyncIterator[str]:
        async for event in visits.read(start="earliest"):
            yield event.value

    async def private(self) -> None: ...
