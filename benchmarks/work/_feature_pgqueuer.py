"""The peer of `features.py` for many jobs, and for jobs in a transaction: PgQueuer, with msgspec."""

import asyncio
import os
import sys
from importlib import import_module
from typing import Any

import asyncpg
import msgspec

from .._harness import loop_factory
from ._feature_protocol import Case, finish, obey_async, say
from ._feature_values import Dicts, Order, dicts, orders

_pgqueuer: Any = import_module("pgqueuer")


async def take_order(job: Any) -> None:
    msgspec.msgpack.decode(job.payload, type=Order)
    finish()


async def take_dicts(job: Any) -> None:
    msgspec.msgpack.decode(job.payload)
    finish()


async def work(queries: Any) -> None:
    await queries.install()
    manager = _pgqueuer.QueueManager(queries)
    manager.entrypoint("order")(take_order)
    manager.entrypoint("dicts")(take_dicts)
    say("ready")
    await manager.run(batch_size=100)


async def call(connection: Any, queries: Any) -> None:
    async def enqueue(given: list[Order]) -> None:
        payloads = list(map(msgspec.msgpack.encode, given))
        await queries.enqueue(["order"] * len(given), payloads, [0] * len(given))

    async def enqueue_in_a_transaction(given: Dicts) -> None:
        async with connection.transaction():
            await queries.enqueue("dicts", msgspec.msgpack.encode(given))

    many = ("start_many", "map an async task", "map a plain task", "topic, publish and consume")
    cases = dict.fromkeys(many, Case(orders, enqueue))
    await obey_async(cases | {"start in a transaction": Case(dicts, enqueue_in_a_transaction)})


async def main() -> None:
    connection = await asyncpg.connect(os.environ["FEATURE_POSTGRES"])
    queries = _pgqueuer.Queries(_pgqueuer.AsyncpgDriver(connection))
    if sys.argv[1] == "work":
        await work(queries)
    else:
        await call(connection, queries)


if __name__ == "__main__":
    asyncio.run(main(), loop_factory=loop_factory)
