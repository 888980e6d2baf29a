"""Transfers between three accounts, with async SQLAlchemy. They wait for each other, and deadlock."""

import random

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from coterie import App
from coterie.testing import Simulation

app = App("contention")
simulation = Simulation(app)
engine = create_async_engine("postgresql+asyncpg://bank@10.1.2.3/bank")
db = app.sqlalchemy(engine)


@simulation.simulated_database
async def schema(_url: str) -> None:
    async with engine.begin() as sql:
        await sql.execute(text("CREATE TABLE accounts (id int PRIMARY KEY, cents int)"))
        await sql.execute(text("INSERT INTO accounts SELECT generate_series(0, 2), 100"))


@db.transaction(idle_s=2)
async def move(session: AsyncSession, source: int, target: int) -> str:
    for number, change in ((source, -1), (target, 1)):
        update = "UPDATE accounts SET cents = cents + :change WHERE id = :id"
        await session.execute(text(update), {"id": number, "change": change})
    # Whatever could differ between two runs goes over the network, and so into the digest.
    seen = "SELECT array_agg(id)::text || txid_current() || random() || now() FROM accounts"
    return str(await session.scalar(text(seen)))


transfer = app.task(move)


@simulation.workload(clients=4, pause_s=0.5)
async def customer() -> None:
    async with AsyncSession(engine) as session, session.begin():
        await db.start(session, transfer, *random.sample(range(3), 2))


@simulation.always
async def no_cent_is_lost() -> bool:
    async with engine.connect() as sql:
        return await sql.scalar(text("SELECT sum(cents) FROM accounts")) == 300
