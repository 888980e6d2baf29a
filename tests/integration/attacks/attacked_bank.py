"""A program with rules, encryption and an export, for hosts that are attacked over HTTPS."""

from collections.abc import AsyncIterator

from coterie import App
from coterie.access import EncryptionKeys, Role, allow, principal

app = App("bank")
CUSTOMER = app.grant(Role("customer"), to=["user:ada", "service:*", "cert:localhost", "app:web"])
keys = EncryptionKeys("k" * 32)
boxes = app.map("boxes", str, write=CUSTOMER, encrypt=keys)
visits = app.topic("visits", str, partitions=1, publish=CUSTOMER, subscribe=CUSTOMER, encrypt=keys)


@app.service(export="1.0")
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
