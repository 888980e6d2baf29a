"""Tenants with encrypted data. Each host rotates keys by its own clock."""

import random
import time

from coterie import App, Transaction, idempotent
from coterie.access import EncryptionKeys, Quota, as_tenant, principal

KEYS = tuple(letter * 32 for letter in "abc")


class Rotating:
    """Stands in for a secret's file, in which an operator moves another key to the top every few seconds."""

    def versions(self) -> tuple[str, ...]:
        first = int(time.time() / 4) % len(KEYS)
        return KEYS[first:] + KEYS[:first]

    def require(self, check: object) -> None: ...


app = App("landlord")
app.tenants(Quota(calls_per_s=5, in_flight=2, stored_bytes=100_000))
keys = EncryptionKeys(Rotating())
app.encrypt_results(keys)
books = app.map("books", tuple[str, int], encrypt=keys, per_tenant=True)
rents = app.topic("rents", str, partitions=2, encrypt=keys, per_tenant=True)
TENANTS = ("acme", "globex")


async def add(txn: Transaction, key: str, tenant: str) -> None:
    txn.put(books, key, (tenant, (await txn.get(books, key, ("", 0)))[1] + 1))


@app.transactional
async def pay(txn: Transaction) -> None:
    await add(txn, "paid", principal().tenant)
    txn.publish(rents, principal().tenant)


@app.service
class Office:
    @idempotent
    async def pay(self) -> None:
        await pay()


office = app.client(Office)


@rents.subscribe(group="booking")
async def book(tenant: str, txn: Transaction) -> None:
    await add(txn, "booked", tenant)


@app.workload(clients=2, pause_s=1.0)
async def tenant() -> None:
    with as_tenant(name := random.choice(TENANTS)):
        await office.pay()
        assert {item.value[0] async for item in books.scan()} == {name}


@app.eventually(within_s=120)
async def each_rent_is_booked_once() -> None:
    for name in TENANTS:
        with as_tenant(name):
            assert await books.get("paid") == await books.get("booked")
