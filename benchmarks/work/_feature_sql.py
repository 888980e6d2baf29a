"""The floor of `features.py` for stored data: the fewest statements that do the job, on one connection."""

import asyncio
import os
from collections import Counter

import asyncpg
from msgspec.msgpack import Decoder, encode

from .._harness import loop_factory
from ._feature_protocol import Case, finish, obey_async
from ._feature_values import Order, orders, rotated

_TABLES = """
CREATE TABLE entries (key text COLLATE "C" PRIMARY KEY, value bytea);
CREATE TABLE events (id bigserial PRIMARY KEY, value bytea);
CREATE TABLE counts (key text PRIMARY KEY, total int);
CREATE TABLE tags (key text, tag text, PRIMARY KEY (key, tag));
CREATE TABLE runs (task int, id uuid, status text, started timestamptz, PRIMARY KEY (task, id))
"""
_GET = "SELECT value FROM entries WHERE key = $1"
_PUT = "INSERT INTO entries VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = $2"
_COUNT = "INSERT INTO counts VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET total = counts.total + $2"
_TAG = "INSERT INTO tags VALUES ($1, $2) ON CONFLICT (key, tag) DO UPDATE SET tag = $2"
_decode_order = Decoder(Order).decode
_decode_orders = Decoder(list[Order]).decode


class Floor:
    """The operations, and what prepares them."""

    def __init__(self, connection: asyncpg.Connection) -> None:
        self._sql = connection

    async def put(self, key: str, given: list[Order]) -> None:
        await self._sql.execute(_PUT, key, encode(given))

    async def fill_basket(self, count: int) -> str:
        await self.put(str(count), orders(count))
        return str(count)

    async def get(self, key: str) -> list[Order]:
        return _decode_orders(await self._sql.fetchval(_GET, key))

    async def update(self, key: str) -> None:
        await self.put(key, rotated(await self.get(key)))

    async def fill_archive(self, count: int) -> list[str]:
        entries = {f"{count}/{order.id}": encode(order) for order in orders(count)}
        await self._sql.executemany(_PUT, entries.items())
        return list(entries)

    async def scan(self, keys: list[str]) -> list[Order]:
        query = "SELECT key, value FROM entries WHERE key >= $1 AND key < $2 ORDER BY key"
        rows = await self._sql.fetch(query, f"{len(keys)}/", f"{len(keys)}0")
        return [_decode_order(value) for _, value in rows]

    async def bundle(self, keys: list[str]) -> None:
        async with self._sql.transaction(isolation="serializable"):
            await self.put("bundle", [_decode_order(await self._sql.fetchval(_GET, key)) for key in keys])

    async def lock(self, contenders: int) -> None:
        """Take a lock by a row, as a lease must. The contenders take turns, so none waits."""
        for _ in range(contenders):
            await self._sql.execute("INSERT INTO entries VALUES ('lock', '')")
            await self._sql.execute("DELETE FROM entries WHERE key = 'lock'")

    async def publish(self, given: list[Order]) -> None:
        await self._sql.execute("INSERT INTO events (value) VALUES ($1)", encode(given))

    async def fold(self, given: list[Order]) -> None:
        insert = "INSERT INTO events (value) SELECT unnest($1::bytea[]) RETURNING id"
        first = await self._sql.fetchval(insert, list(map(encode, given)))
        totals = Counter[str]()
        for (value,) in await self._sql.fetch("SELECT value FROM events WHERE id >= $1 ORDER BY id", first):
            order = _decode_order(value)
            totals[order.customer.name] += len(order.positions)
        await self._sql.executemany(_COUNT, totals.items())
        finish(len(given))

    async def fill_tags(self, count: int) -> str:
        await self._sql.executemany(_TAG, [(str(count), str(order.id)) for order in orders(count)])
        return str(count)

    async def tags(self, key: str) -> set[str]:
        return {tag for (tag,) in await self._sql.fetch("SELECT tag FROM tags WHERE key = $1", key)}

    async def tag(self, key: str) -> set[str]:
        """Add an element and return the new set, as an eventual map's `update` does."""
        await self._sql.execute(_TAG, key, "urgent")
        return await self.tags(key)

    async def fill_runs(self, count: int) -> int:
        insert = "INSERT INTO runs VALUES ($1, $2, 'done', $3) ON CONFLICT DO NOTHING"
        await self._sql.executemany(insert, [(count, order.id, order.placed) for order in orders(count)])
        return count

    async def find(self, task: int) -> None:
        await self._sql.fetch("SELECT * FROM runs WHERE task = $1 ORDER BY started DESC", task)

    async def count(self, task: int) -> None:
        await self._sql.fetchval("SELECT count(*) FROM runs WHERE task = $1", task)


async def call() -> None:
    connection = await asyncpg.connect(os.environ["FEATURE_POSTGRES"])
    await connection.execute(_TABLES)
    floor = Floor(connection)
    cases = {
        "strong map, get": Case(floor.fill_basket, floor.get),
        "strong map, put": Case(orders, lambda given: floor.put("new", given)),
        "strong map, update": Case(floor.fill_basket, floor.update),
        "strong map, scan": Case(floor.fill_archive, floor.scan),
        "strong map, transaction": Case(floor.fill_archive, floor.bundle),
        "take a lock": Case(int, floor.lock),
        "topic, publish": Case(orders, floor.publish),
        "fold into a view": Case(orders, floor.fold),
        "change an actor": Case(floor.fill_basket, floor.update),
        "eventual map, update": Case(floor.fill_tags, floor.tag),
        "eventual map, get": Case(floor.fill_tags, floor.tags),
        "find runs": Case(floor.fill_runs, floor.find),
        "count runs": Case(floor.fill_runs, floor.count),
    }
    await obey_async(cases)


if __name__ == "__main__":
    asyncio.run(call(), loop_factory=loop_factory)
