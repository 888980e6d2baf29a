"""ZooKeeper and Consul: commits of several clients beside the plain client, and what an idle node sends.

    python -m benchmarks.small_stores [--quick] [--json]

Three members of each. A client has four writers, each with a compare-and-set on a key of its own, so none
should ever have to try again. `raw` is one `set` of kazoo with a version, or one transaction with `cas` sent
by aiohttp. All clients are in this process.
"""

from __future__ import annotations

import asyncio
import base64
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import count
from typing import Any
from unittest.mock import patch

import aiohttp
from kazoo.client import KazooClient
from lab import servers as lab

from coterie import App, Node, NodeConfig
from coterie._core.node import open_engine
from coterie._core.ports import Engine
from coterie._core.ports.store import Check, Commit, Put
from coterie._core.ports.system import SystemClock, SystemEntropy
from coterie.engines.consul.client import ConsulClient
from coterie.engines.zookeeper.client import ZooKeeperConnection

from ._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns
from .engines import VALUE, Act, turn

__all__ = ["TITLE", "run"]

TITLE = "ZooKeeper and Consul, three members, four writers for each client, values of 100 bytes"
CLIENTS = (1, 4, 8)
WRITERS = 4

Swap = Callable[[str, int | None], Awaitable[int]]
"""Write a key that has a version, or None if it is new, and return its next version."""


async def plain_zookeeper(address: lab.Address, stack: AsyncExitStack) -> Swap:
    """Connect kazoo, which answers in a thread of its own."""
    client, loop = KazooClient(str(address)), asyncio.get_running_loop()
    await asyncio.to_thread(client.start)
    stack.callback(client.close)
    stack.callback(client.stop)

    async def swap(key: str, version: int | None) -> int:
        if version is None:
            await asyncio.to_thread(client.create, f"/{key}", VALUE)
            return 0
        answered: asyncio.Future[Any] = loop.create_future()
        sent = client.set_async(f"/{key}", VALUE, version)
        sent.rawlink(lambda result: loop.call_soon_threadsafe(answered.set_result, result))
        return int((await answered).get().version)

    return swap


async def plain_consul(address: lab.Address, stack: AsyncExitStack) -> Swap:
    """Use a transaction, since a plain PUT does not tell the new index."""
    http = await stack.enter_async_context(aiohttp.ClientSession(raise_for_status=True))
    numbers = count()

    async def swap(key: str, version: int | None) -> int:
        value = base64.b64encode(b"%d" % next(numbers) + VALUE).decode()  # Consul skips an equal value.
        step = {"Verb": "cas", "Key": key, "Index": version or 0, "Value": value}
        async with http.put(f"http://{address}/v1/txn", json=[{"KV": step}]) as answer:
            return int((await answer.json())["Results"][0]["KV"]["ModifyIndex"])

    return swap


PLAIN = {"zookeeper": plain_zookeeper, "consul": plain_consul}
SENDERS: dict[str, tuple[type, str]] = {
    "zookeeper": (ZooKeeperConnection, "send"),
    "consul": (ConsulClient, "ask"),
}
"""The method through which each request of an engine passes."""


def through(engine: Engine) -> Swap:
    """Return the same by way of the Store."""
    store = engine.store
    assert store is not None
    return lambda key, version: store.commit(Commit((Put(key, VALUE),), (), (Check(key, version or 0),)))


async def writers(swaps: list[Swap]) -> Act:
    """Create a key for each writer; return what writes it once more."""
    keys = [f"key-{who}" for who in range(WRITERS * len(swaps))]
    versions = [await swaps[who // WRITERS](key, None) for who, key in enumerate(keys)]

    async def act(who: int, _number: int) -> None:
        versions[who] = await swaps[who // WRITERS](keys[who], versions[who])

    return act


async def connect(name: str, cluster: lab.Cluster, stack: AsyncExitStack) -> tuple[list[Swap], list[Engine]]:
    """Connect clients of both kinds, a pair to the same member, since the leader answers sooner."""
    plain, engines = [], []
    for number in range(max(CLIENTS)):
        plain.append(await PLAIN[name](cluster.addresses[number % 3], stack))
        url = cluster.urls[number % 3]
        engines.append(engine := await open_engine(url, clock=SystemClock(), entropy=SystemEntropy()))
        stack.push_async_callback(engine.close)
    return plain, engines


async def idle_rate(name: str, url: str, seconds: float) -> Sample:
    """Return how many requests a second a node without work sends."""
    kind, method = SENDERS[name]
    await (node := Node(App("idle"), NodeConfig(store=url, listen="127.0.0.1:0", http="off"))).start()
    try:
        await asyncio.sleep(2)
        with patch.object(kind, method, autospec=True, side_effect=getattr(kind, method)) as sent:
            await asyncio.sleep(seconds)
        return Sample(sent.call_count / seconds)
    finally:
        await node.close()


def measure(runner: asyncio.Runner, name: str, stack: AsyncExitStack, *, quick: bool) -> list[Row]:
    """Measure the idle node first, while no other client is there."""
    rounds, seconds = (3, 0.7) if quick else (7, 1.5)
    cluster = runner.run(stack.enter_async_context(lab.start(name, members=3)))
    idle = runner.run(idle_rate(name, f"{cluster.url}?prefix=idle", 20 if quick else 60))
    rows = compare(
        f"{name}: requests of an idle node", {"coterie": [idle]}, goals=[Goal("coterie", at_most=2)]
    )
    plain, engines = runner.run(connect(name, cluster, stack))
    acts = {"raw": runner.run(writers(plain)), "coterie": runner.run(writers(list(map(through, engines))))}
    for clients in CLIENTS:
        turns = {who: turn(runner, WRITERS * clients, seconds, act) for who, act in acts.items()}
        samples, goals = take_turns(turns, rounds=rounds), [Goal("coterie", of="raw", at_least=0.5)]
        rows += compare(f"{name}: compare-and-set", samples, in_flight=WRITERS * clients, goals=goals)
    retries = sum(int(each.statistics()["retries"]) for each in engines)
    verdict = Goal("coterie", at_most=0).judge({"coterie": retries}, {}, "in all")
    figures = retries, retries, retries, None, None
    return [*rows, Row(f"{name}: retries", "coterie", 1, "in all", *figures, "coterie", 1, (verdict,))]


def run(quick: bool = False) -> list[Row]:
    """Measure one engine after the other."""
    rows = []
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        for name in PLAIN:
            stack = AsyncExitStack()
            try:
                rows += measure(runner, name, stack, quick=quick)
            finally:
                runner.run(stack.aclose())
    return rows


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
