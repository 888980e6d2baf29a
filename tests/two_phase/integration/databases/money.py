"""A program that moves money between its own state and two PostgreSQL databases, and who counts it all."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncpg

from coterie import App, Transaction, step
from coterie._core.ports import Store
from coterie._core.storage.reading import read_all
from coterie.two_phase import Database
from coterie.two_phase.coordinator import prefix_of

app = App("money")
purse = app.map("purse", int)
bank = Database(app, "bank")
vault = Database(app, "vault")
ALL = 1000


@app.transactional
async def save(txn: Transaction, cents: int) -> int:
    """Take `cents` out of the purse, and bring a half each to the bank and into the vault."""
    left = await txn.get(purse, "ada", 0) - cents
    txn.put(purse, "ada", left)
    for database in (bank, vault):
        account = await database.connection(txn)
        await account.execute("UPDATE account SET cents = cents + $1", cents // 2)
    return left


@app.transactional
async def unsave(txn: Transaction, cents: int) -> None:
    txn.put(purse, "ada", await txn.get(purse, "ada", 0) + cents)
    for database in (bank, vault):
        account = await database.connection(txn)
        await account.execute("UPDATE account SET cents = cents - $1", cents // 2)


@app.error
class Robbed(Exception):
    """The money is gone."""


async def look(robbed: bool) -> None:
    if robbed:
        raise Robbed("by a clown")


@app.workflow
async def saving(cents: int, robbed: bool) -> int:
    left = await step(save, cents, undo=unsave)
    await step(look, robbed)
    return left


class Accounts:
    """The two databases, seen from outside."""

    def __init__(self, url: str, connections: list[Any]) -> None:
        self.url = url
        """Of the server."""
        self.connections = connections

    async def reset(self) -> None:
        """Put all money into the purse."""
        for connection in self.connections:
            for row in await connection.fetch(
                "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
            ):
                await connection.execute(f"ROLLBACK PREPARED '{row['gid']}'")
            await connection.execute("UPDATE account SET cents = 0")
        await purse.put("ada", ALL)

    async def cents(self) -> list[int]:
        """Return what is in the bank and in the vault."""
        return [await each.fetchval("SELECT cents FROM account") for each in self.connections]

    async def prepared(self) -> set[str]:
        """Return the names of the transactions that are prepared."""
        return {row["gid"] for row in await self.connections[0].fetch("SELECT gid FROM pg_prepared_xacts")}

    async def wait_settled(self, store: Store, within_s: float = 60) -> None:
        """Return when no database has anything in doubt, and no record of it is left."""
        async with asyncio.timeout(within_s):
            while await self.prepared() or await read_all(store, prefix_of(app.name)):
                await asyncio.sleep(0.01)


@asynccontextmanager
async def accounts(url: str) -> AsyncIterator[Accounts]:
    """Connect to the bank and the vault on the server at `url`, and make them if there are none."""
    server = await asyncpg.connect(url)
    connections = []
    for name in ("bank", "vault"):
        made = await server.fetchval("SELECT count(*) FROM pg_database WHERE datname = $1", name)
        if not made:
            await server.execute(f"CREATE DATABASE {name}")
        connections.append(await asyncpg.connect(at(url, name)))
        if not made:
            await connections[-1].execute("CREATE TABLE account (cents int CHECK (cents >= 0))")
            await connections[-1].execute("INSERT INTO account VALUES (0)")
    yield Accounts(url, connections)
    for connection in (*connections, server):
        await connection.close()


def at(url: str, database: str) -> str:
    """Return the URL of another database on the same server."""
    return f"{url.rpartition('/')[0]}/{database}"
