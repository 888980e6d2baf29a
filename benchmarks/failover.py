"""How long nobody can write after the leader of etcd was killed: our adapter beside the plain client.

    python -m benchmarks.failover [--quick] [--json]

Three members on this machine. Both clients write all the time, each one write after the other, and are
connected to the leader when it is killed with SIGKILL; what counts is when the first write that was begun
after that succeeds. The members then start again, and so on.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import grpc.aio
from lab import servers as lab

from coterie._core.node.engines import open_engine
from coterie._core.ports.store import Commit, Put
from coterie._core.ports.system import SystemClock, SystemEntropy
from coterie.errors import CoterieError

from ._failover_peers import raw_writer
from ._harness import Goal, Row, Sample, compare, loop_factory, main

__all__ = ["TITLE", "run"]

TITLE = "From the death of the leader to the next write, three members, seconds"
GOAL = 1.2
WARM_S = 1.0

Write = Callable[[], Awaitable[object]]
"""Writes once; raises when that failed or may have."""


class FirstMember(SystemEntropy):
    """Chooses the first member of the URL, which is the leader here."""

    def randbelow(self, bound: int) -> int:
        return 0


@asynccontextmanager
async def our_writer(url: str) -> Any:
    """Give the adapter's way to write."""
    engine = await open_engine(url, clock=SystemClock(), entropy=FirstMember())
    assert engine.store is not None
    store = engine.store
    try:
        yield lambda: store.commit(Commit((Put("failover", b"v"),)))
    finally:
        await engine.close()


class Client:
    """Writes all the time, and notes when the first write succeeded that was begun after the death."""

    def __init__(self, write: Write, errors: tuple[type[Exception], ...]) -> None:
        self._write = write
        self._errors = errors
        self.killed_at: float | None = None
        self.writing = asyncio.Event()
        self.back: asyncio.Future[float] = asyncio.get_running_loop().create_future()

    async def run(self) -> None:
        while not self.back.done():
            begun = time.perf_counter()
            try:
                await self._write()
            except self._errors:
                await asyncio.sleep(0.005)
                continue
            self.writing.set()
            if self.killed_at is not None and begun > self.killed_at:
                self.back.set_result(time.perf_counter() - self.killed_at)


async def once(cluster: lab.Cluster) -> dict[str, Sample]:
    """Kill the leader once, and return how long each client could not write."""
    await cluster.wait_ready()
    leader = await cluster.leader()
    members = [cluster.addresses[leader], *(a for i, a in enumerate(cluster.addresses) if i != leader)]
    addresses = [str(address) for address in members]
    ways: dict[str, AbstractAsyncContextManager[Write]] = {
        "raw": raw_writer(addresses),
        "coterie": our_writer(f"etcd://{','.join(addresses)}"),
    }
    async with ways["raw"] as raw, ways["coterie"] as ours:
        clients = {
            "raw": Client(raw, (grpc.aio.AioRpcError, OSError, TimeoutError)),
            "coterie": Client(ours, (CoterieError,)),
        }
        running = [asyncio.create_task(client.run()) for client in clients.values()]
        for client in clients.values():
            await client.writing.wait()
        await asyncio.sleep(WARM_S)
        killed_at = time.perf_counter()
        await cluster.kill(leader)
        for client in clients.values():
            client.killed_at = killed_at
        await asyncio.gather(*running)
    await cluster.restart(leader)
    return {who: Sample(client.back.result()) for who, client in clients.items()}


async def measure(rounds: int) -> list[Row]:
    """Kill the leader so many times."""
    samples: dict[str, list[Sample]] = {"raw": [], "coterie": []}
    async with lab.start("etcd", members=3) as cluster:
        for _ in range(rounds):
            for who, sample in (await once(cluster)).items():
                samples[who].append(sample)
    goals = [Goal("coterie", of="raw", at_most=GOAL)]
    return compare("etcd, leader killed", samples, unit="s", goals=goals)


def run(quick: bool = False) -> list[Row]:
    """Measure etcd."""
    logging.getLogger("coterie").setLevel(logging.ERROR)  # That members die is no news here.
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(measure(2 if quick else 5))


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
