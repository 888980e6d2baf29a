"""A ledger on SQLite: events per CPU-second, and what a proof costs in a large tree.

    python -m benchmarks.ledger [--quick] [--json]

Each event has an id. `raw` is a group that only stores the same events by their ids, 100 in a transaction.
The time includes publishing. The large tree has a million entries, or 50,000 with `--quick`.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import time
from collections.abc import Sequence
from operator import attrgetter
from unittest.mock import patch

import msgspec

from coterie import App, Transaction
from coterie.events import Topic
from coterie.ledger import Ledger, verify_receipt
from coterie.ledger.notes import Signer
from coterie.testing import Cluster

from ._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns

__all__ = ["TITLE", "run"]

TITLE = "A ledger on SQLite"
SIGNER = Signer("shop.example/sales", bytes(32))


class Sale(msgspec.Struct):
    id: str
    cents: int
    customer: str


def with_ledger() -> tuple[App, Topic[Sale], Ledger[Sale]]:
    app = App("shop")
    sales = Topic(app, "sales", Sale, partitions=1)
    return (
        app,
        sales,
        Ledger(app, sales, origin=SIGNER.verifier.name, key_env="LEDGER_KEY", id=attrgetter("id")),
    )


def only_storing() -> tuple[App, Topic[Sale]]:
    app = App("shop")
    sales, stored = Topic(app, "sales", Sale, partitions=1), app.map("stored", Sale)

    @sales.subscribe_many(group="store", most=100)
    async def store(batch: Sequence[Sale], txn: Transaction) -> None:
        for sale in batch:
            txn.put(stored, sale.id, sale)

    return app, sales


async def sell(cluster: Cluster, sales: Topic[Sale], count: int) -> None:
    await sales.publish_many(Sale(f"sale-{number}", number, "Ada Lovelace") for number in range(count))
    await cluster.run_until_idle(600)


async def rate(app: App, sales: Topic[Sale], count: int) -> Sample:
    async with Cluster(app, nodes=1, engine="sqlite", lease_s=30) as cluster:
        began = time.process_time()
        await sell(cluster, sales, count)
        return Sample(count / (time.process_time() - began))


async def proofs(size: int) -> list[Row]:
    (app, sales, ledger), policy = with_ledger(), f"log {SIGNER.verifier}\nquorum none"
    made, checked, chance = list[Sample](), list[Sample](), random.Random(0)
    async with Cluster(app, nodes=1, engine="sqlite", lease_s=30) as cluster:
        await sell(cluster, sales, size)
        await ledger.prove(size - 1)
        for _ in range(500):
            began = time.perf_counter()
            receipt = await ledger.prove(f"sale-{chance.randrange(size)}")
            made.append(Sample(((between := time.perf_counter()) - began) * 1000))
            verify_receipt(receipt, policy)
            checked.append(Sample((time.perf_counter() - between) * 1000))
    goals = [Goal("coterie", at_most=1)]
    return [
        *compare(f"make a proof, {size:,} entries", {"coterie": made}, unit="ms", goals=goals),
        *compare("verify it", {"coterie": checked}, unit="ms", goals=goals),
    ]


def run(quick: bool = False) -> list[Row]:
    """Measure the two groups in turns, and then the proofs."""
    count, secrets = 10_000 if quick else 40_000, {"LEDGER_KEY": SIGNER.reveal()}
    with asyncio.Runner(loop_factory=loop_factory) as runner, patch.dict(os.environ, secrets):
        turns = {
            "raw": lambda: runner.run(rate(*only_storing(), count)),
            "coterie": lambda: runner.run(rate(*with_ledger()[:2], count)),
        }
        samples = take_turns(turns, rounds=3 if quick else 5)
        goals = [Goal("coterie", at_least=20_000), Goal("coterie", of="raw", at_least=0.7)]
        rows = compare("publish and sequence", samples, unit="per CPU-s", goals=goals)
        return rows + runner.run(proofs(50_000 if quick else 1_000_000))


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
