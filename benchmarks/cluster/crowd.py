"""A hundred real nodes on one PostgreSQL, behind PgBouncer.

    python -m benchmarks.cluster.crowd [--nodes 100] [--lease-s 60] [--gossip-s 0] [--quick] [--json]

The nodes start, five at a time, rest, and then take one order each, which uses every block. Each needs about
60 MB. They share this machine, so the times say little about a real cluster. For the same reason they have
long leases and do not gossip: with the defaults of a node, they would need more than a core while they rest.
"""

import argparse
import asyncio
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import asyncpg
import psutil  # type: ignore[import-untyped]
from lab import servers as lab
from lab.servers.pooler import Pooler

from coterie._core.node import connect

from .._harness import Row, figure, loop_factory, main, worker
from ._shop import Program, program

TITLE = "Many real nodes on one PostgreSQL, behind PgBouncer"
NODES = 100
AT_ONCE = 5
LEASE_S = 60.0
GOSSIP_S = 0.0
POOL = 40
"""The connections of PgBouncer to the server."""
SETTLE_S = 20
"""The server reports its counts up to 10 s late."""
PATIENCE_S = 60
COUNTS = """
SELECT xact_commit + xact_rollback, numbackends - 1 FROM pg_stat_database WHERE datname = current_database()
"""
LEASES = "SELECT lease FROM coterie.kv WHERE starts_with(key, 'shop/member/')"


def start(nodes: Sequence[subprocess.Popen[str]]) -> list[Row]:
    """Let all nodes start, and wait for them."""
    began, ready = time.monotonic(), 0
    for first in range(0, len(nodes), AT_ONCE):
        wave = nodes[first : first + AT_ONCE]
        for node in wave:
            print(file=node.stdin, flush=True)
        ready += sum(node.stdout is not None and node.stdout.readline() == "ready\n" for node in wave)
    return [
        figure("start: ready", "nodes", [ready], at_least=len(nodes)),
        figure("start: until the last is ready", "s", [time.monotonic() - began]),
    ]


async def rest(sql: Any, nodes: Sequence[subprocess.Popen[str]], port: int, seconds: float) -> list[Row]:
    """Leave the nodes alone for `seconds`. The pooler listens at `port`."""
    processes = [psutil.Process(node.pid) for node in nodes]

    def used_s() -> float:
        return float(sum(sum(each.cpu_times()[:2]) for each in processes))

    (before, _), before_s = await sql.fetchrow(COUNTS), used_s()
    await asyncio.sleep(seconds)
    after, connections = await sql.fetchrow(COUNTS)
    used_ms = 1000 * (used_s() - before_s)
    pooled = sum(
        each.status == "ESTABLISHED" and each.raddr.port == port for each in psutil.net_connections()
    )
    return [
        figure("idle: statements of a node", "per s", [(after - before) / seconds / len(nodes)]),
        figure("idle: CPU time of a node", "ms per s", [used_ms / seconds / len(nodes)]),
        figure("idle: connections of a node to the pooler", "open", [pooled / len(nodes)]),
        figure("idle: connections to the server", "open", [connections], at_most=POOL),
    ]


async def work(shop: Program, orders: int) -> list[Row]:
    """Place the orders, wait until all their pieces are done, and count how often each was."""
    for first in range(0, orders, AT_ONCE):
        await asyncio.gather(*map(shop.order, range(first, min(first + AT_ONCE, orders))))
    began = time.monotonic()
    for number in range(orders):
        while not all(await shop.effects(number)) and time.monotonic() < began + PATIENCE_S:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
    counts = [count for number in range(orders) for count in await shop.effects(number)]
    return [figure("work: done exactly once", "pieces", [counts.count(1)], at_least=len(counts))]


async def measure(count: int, lease_s: float, gossip_s: float, *, quick: bool) -> list[Row]:
    """Measure all parts with `count` nodes."""
    shop = program()
    async with lab.start("postgres") as server, Pooler(server.addresses[0], size=POOL) as pooler:
        url = f"postgresql://postgres@{pooler.address}/coterie?prepared=off"
        with ExitStack() as stack:
            arguments = url, str(lease_s), str(gossip_s)
            nodes = [stack.enter_context(worker("cluster._shop", *arguments))[0] for _ in range(count)]
            rows = await asyncio.to_thread(start, nodes)
            sql = await asyncpg.connect(server.url)
            leases = set(await sql.fetch(LEASES))
            await asyncio.sleep(SETTLE_S)
            rows += await rest(sql, nodes, int(pooler.address.rpartition(":")[2]), 10 if quick else 30)
            async with connect(shop.app, engine=url, timeout_s=5 * PATIENCE_S):
                rows += await work(shop, count)
            kept = leases.intersection(await sql.fetch(LEASES))
            await sql.close()
    return [*rows, figure("members without a break", "nodes", [len(kept)], at_least=count)]


def run(
    quick: bool = False, nodes: int = 0, lease_s: float = LEASE_S, gossip_s: float = GOSSIP_S
) -> list[Row]:
    """Measure with so many `nodes`: by default a hundred, or ten for a `quick` look."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(measure(nodes or (10 if quick else NODES), lease_s, gossip_s, quick=quick))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--nodes", type=int, default=0)
    parser.add_argument("--lease-s", type=float, default=LEASE_S)
    parser.add_argument("--gossip-s", type=float, default=GOSSIP_S)
    options, others = parser.parse_known_args()
    main(TITLE, partial(run, **vars(options)), others)
