"""Retries that multiply, and those that do not."""

from coterie import App, Retry
from coterie.actors import Actor, actor
from coterie.errors import Conflict, Unavailable
from coterie.services import Policy, client, idempotent, service
from coterie.services.resilience import Guard

app = App("retries")
EAGER = Policy(retry=Retry(attempts=5))
guard = Guard()


class Bank:
    """A service of another app."""

    @idempotent
    async def charge(self, cents: int) -> None: ...


bank = client(app, Bank, app="bank")
bank_once = client(app, Bank, app="bank", policy=Policy(retry=None))


@service(app, policy=EAGER)
class Front:
    @idempotent
    async def buy(self) -> None:
        await client(app, Middle).buy()

    async def not_repeated(self) -> None:
        await client(app, Back).reserve()


@service(app, policy=EAGER)
class Middle:
    @idempotent
    async def buy(self) -> None:
        await client(app, Back).reserve()  # found: multiplied-retries


@service(app, policy=EAGER)
class Back:
    @idempotent
    async def reserve(self) -> None: ...


@service(app)
class Payments:
    async def in_a_loop(self) -> None:
        for _ in range(4):
            try:
                return await bank.charge(1)  # found: multiplied-retries
            except Unavailable:
                continue
        return None

    async def guarded(self) -> None:
        await guard.run(bank.charge, 1, idempotent=True)  # found: multiplied-retries

    async def at_one_level(self) -> None:
        for _ in range(4):
            try:
                return await bank_once.charge(1)
            except Unavailable:
                continue
        return await guard.run(bank_once.charge, 1)

    async def until_there_is_no_conflict(self) -> None:
        for _ in range(4):
            try:
                return await bank.charge(1)
            except Conflict:
                continue
        return None

    async def instalments(self) -> None:
        for _ in range(4):
            try:
                await bank.charge(1)
            except Unavailable:
                continue

    @idempotent
    async def by_default(self) -> None:
        await client(app, Account).for_key("ann").pay()


@actor(app)
class Account(Actor[int]):
    async def pay(self) -> None:
        await bank.charge(1)


@guard.wrap(idempotent=True)
async def charge() -> None:
    await bank.charge(2)  # found: multiplied-retries


@app.task(repeatable=True)
async def collect() -> None:
    await charge()


@app.task(retry=Retry(attempts=20))
async def with_a_journal() -> None:
    await bank.charge(3)
    await guard.run(bank.charge, 4)
