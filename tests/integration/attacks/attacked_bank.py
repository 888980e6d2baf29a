"""A program with rules, tenants, encryption and an export, for hosts that are attacked over HTTPS."""

from collections.abc import AsyncIterator

from coterie import App, idempotent
from coterie.access import EncryptionKeys, Quota, Role, allow, principal

app = App("bank")
CUSTOMER = app.grant(Role("customer"), to=["user:ada", "service:*", "cert:localhost", "app:web"])
app.tenants(Quota(stored_bytes=10_000), flooder=Quota(calls_per_s=0.0001, burst=5))
keys = EncryptionKeys("k" * 32)
boxes = app.map("boxes", str, per_tenant=True, write=CUSTOMER, encrypt=keys)
visits = app.topic(
    "visits", str, partitions=1, per_tenant=True, publish=CUSTOMER, subscribe=CUSTOMER, encrypt=keys
)


@app.workflow(allow=CUSTOMER, per_tenant=True)
async def order(what: str) -> str:
    return what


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
    @idempotent
    async def order(self, what: str) -> str:
        return await (await order.options(id="first").start(what)).result()

    @allow(CUSTOMER)
    async def follow(self) -> AsyncIterator[str]:
        async for event in visits.read(start="earliest"):
            yield event.value

    async def private(self) -> None: ...
