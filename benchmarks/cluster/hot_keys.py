"""Transactions of three nodes on few keys in PostgreSQL, and the same by hand with `SELECT ... FOR UPDATE`.

    python -m benchmarks.cluster.hot_keys [--quick] [--json]

Each transaction reads and lowers one stock, and writes one sale. Each process has 16 of them under way;
`asyncpg` has a pool of 8 connections for that. Both use the same server, and both are durable.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count

import asyncpg
from lab import servers as lab

from coterie import App, Node, NodeConfig, Transaction
from coterie._core.ports.context import CURRENT

from .._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns, worker

__all__ = ["TITLE", "run"]

TITLE = "Transactions of three nodes on hot keys in PostgreSQL"
PROCESSES, WRITERS, CONNECTIONS = 3, 16, 8
MANY = 10_000

TABLES = f"""
CREATE TABLE stock (sku text PRIMARY KEY, remaining bigint NOT NULL);
CREATE TABLE sales (id text PRIMARY KEY, sku text NOT NULL);
INSERT INTO stock SELECT n::text, 0 FROM generate_series(0, {MANY}) AS n;
"""

app = App("hot")
stock = app.map("stock", int)
sales = app.map("sales", str)
_sale_ids = (f"{os.getpid()}-{number}" for number in count())


@app.transactional
async def sell(txn: Transaction, sku: str, sale: str) -> None:
    """Lower a stock and write the sale."""
    txn.put(stock, sku, await txn.get(stock, sku, 0) - 1)
    txn.put(sales, sale, sku)


async def sell_by_hand(pool: asyncpg.Pool, sku: str, sale: str) -> None:
    """Do the same in SQL."""
    async with pool.acquire() as sql, sql.transaction():
        remaining = await sql.fetchval("SELECT remaining FROM stock WHERE sku = $1 FOR UPDATE", sku)
        await sql.execute("UPDATE stock SET remaining = $2 WHERE sku = $1", sku, remaining - 1)
        await sql.execute("INSERT INTO sales VALUES ($1, $2)", sale, sku)


async def load(function: Callable[[str, str], Awaitable[None]], keys: int, seconds: float) -> list[float]:
    """Sell for so many seconds; return how much was sold, in how many seconds, and the longest wait."""
    began, waits_s = time.perf_counter(), list[float]()

    async def write() -> None:
        while (begun := time.perf_counter()) < began + seconds:
            await function(str(random.randrange(keys)), next(_sale_ids))
            waits_s.append(time.perf_counter() - begun)

    await asyncio.gather(*(write() for _ in range(WRITERS)))
    return [len(waits_s), time.perf_counter() - began, max(waits_s)]


async def work(url: str) -> None:
    """Be one of the processes: make a run for each line of the input, and print what it has measured."""
    node = Node(app, NodeConfig(engine=url, http="off"))
    await node.start()
    CURRENT.set(node._call)
    async with asyncpg.create_pool(url, min_size=CONNECTIONS, max_size=CONNECTIONS) as pool:
        functions: dict[str, Callable[[str, str], Awaitable[None]]]
        functions = {"asyncpg": partial(sell_by_hand, pool), "coterie": sell}
        answer: object = "ready"
        while True:
            sys.stdout.write(json.dumps(answer) + "\n")
            sys.stdout.flush()
            kind, keys, seconds = json.loads(await asyncio.to_thread(sys.stdin.readline))
            answer = await load(functions[kind], keys, seconds)


def race(processes: Sequence[subprocess.Popen[str]], *order: object) -> tuple[Sample, Sample]:
    """Let all processes make a run at once; return their rate, and the longest wait in milliseconds."""
    for process in processes:
        assert process.stdin
        process.stdin.write(json.dumps(order) + "\n")
        process.stdin.flush()
    answers = [json.loads(process.stdout.readline()) for process in processes if process.stdout]
    sold, seconds, longest_s = zip(*answers, strict=True)
    return Sample(sum(sold) / max(seconds)), Sample(max(longest_s) * 1000)


async def create_tables(url: str) -> None:
    """Make the tables for `asyncpg`."""
    sql = await asyncpg.connect(url)
    await sql.execute(TABLES)
    await sql.close()


def run(quick: bool = False) -> list[Row]:
    """Measure with one key, with five, and with many."""
    rounds, seconds = (2, 1.0) if quick else (5, 3.0)
    rows: list[Row] = []
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory))
        server = runner.run((cluster := lab.start("postgres")).__aenter__())
        stack.callback(lambda: runner.run(cluster.__aexit__(None, None, None)))
        runner.run(create_tables(url := server.url))
        processes = [
            stack.enter_context(worker("cluster.hot_keys", "--worker", url))[0] for _ in range(PROCESSES)
        ]
        for kind in ("asyncpg", "coterie"):
            race(processes, kind, MANY, 0.3)
        for keys, what in ((1, "one key"), (5, "five keys"), (MANY, "many keys")):
            turns = {kind: partial(race, processes, kind, keys, seconds) for kind in ("asyncpg", "coterie")}
            measured = take_turns(turns, rounds=rounds, warm_up=0)
            rates, waits = ({kind: [each[i] for each in of] for kind, of in measured.items()} for i in (0, 1))
            show = partial(compare, in_flight=PROCESSES * WRITERS)
            rows += show(what, rates, goals=[Goal("coterie", of="asyncpg", at_least=1)])
            goals = [] if keys == MANY else [Goal("coterie", of="asyncpg", at_most=2)]
            rows += show(f"{what}, longest wait", waits, unit="ms", goals=goals)
    return rows


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--worker", url]:
            asyncio.Runner(loop_factory=loop_factory).run(work(url))
        case arguments:
            main(TITLE, run, arguments)
