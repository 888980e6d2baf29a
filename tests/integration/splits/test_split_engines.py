"""A split on real servers, with real processes that are killed."""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from split_shop import Shop, app, credit, orders, place

from coterie import App, DeadlineExceeded, Unavailable, idempotency_key
from coterie.gateway.admin.splits import find_split, splits
from coterie.node import Node, NodeConfig, connect
from coterie.testing import lab

pytestmark = pytest.mark.slow("src/coterie/state")

CUSTOMERS = [f"c{number}" for number in range(60)]


async def command(config: NodeConfig, verb: str, *words: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "coterie", "splits", verb, str(Path(__file__).with_name("split_shop.py"))),
        *(*words, "--json", "--store", config.store, "--store", config.engine, "--log", config.engine),
        stdout=asyncio.subprocess.PIPE,
    )


async def databases(config: NodeConfig, *words: str) -> Any:
    output, _ = await (await command(config, *words)).communicate()
    return json.loads(output)[0]["databases"]


@asynccontextmanager
async def buying(config: NodeConfig) -> AsyncIterator[Node]:
    """Run a node under load. In the end, each order must exist, and must have been charged once."""
    node, bought, done = Node(app, config), list[str](), asyncio.Event()

    async def buy(worker: int) -> None:
        for number, customer in enumerate(itertools.cycle(CUSTOMERS)):
            if done.is_set():
                return
            order = f"{worker}-{number}"
            while f"{customer}/{order}" not in bought:
                with idempotency_key(order), suppress(Unavailable, DeadlineExceeded):
                    await app.client(Shop).buy(customer, order)
                    bought.append(f"{customer}/{order}")
                await asyncio.sleep(0.02)

    await node.start()
    try:
        for customer in CUSTOMERS:
            await place(customer, "first", 1)
            bought.append(f"{customer}/first")
        async with asyncio.TaskGroup() as workers:
            for worker in range(2):
                workers.create_task(buy(worker))
            yield node
            done.set()
        assert [item.key async for item in orders.scan()] == sorted(bought)
        charged = {item.key: -item.value async for item in credit.scan()}
        assert charged == Counter(key.partition("/")[0] for key in bought)
    finally:
        await node.close()


async def test_a_node_resumes_the_move_of_a_killed_command_on_postgresql() -> None:
    async with lab.start("postgres") as a, lab.start("postgres") as b:
        config = NodeConfig(engine=a.url, store=f"customers={a.url},{b.url}", http="off")
        async with buying(config) as node:
            routing = find_split(node.runtime, "customers").routing
            mover = await command(config, "drain", "customers", "main")
            while (await routing.refresh()).owners.count("main") == 128:
                assert mover.returncode is None
                await asyncio.sleep(0.005)
            with suppress(ProcessLookupError):
                mover.kill()
            await mover.communicate()
            while (await splits(node.runtime))[0].moving:
                await asyncio.sleep(0.2)
            assert "main" not in routing.table.owners
            assert [each["partitions"] for each in await databases(config, "rebalance", "customers")] == [
                128,
                128,
            ]

        await b.kill(0)
        async with connect(app, config=config):  # A process starts without it, and serves the other keys.
            read = await asyncio.gather(*map(credit.get, CUSTOMERS), return_exceptions=True)
            for customer, result in zip(CUSTOMERS, read, strict=True):
                owner = routing.table.owners[routing.sharding.partition(f"shop/map/credit/{customer}")]
                assert isinstance(result, int if owner == "main" else Unavailable)
            with pytest.raises(Unavailable):
                await anext(credit.scan())
            assert [bool(each["problem"]) for each in await databases(config, "list")] == [True, False]
            await b.restart(0)
            assert all(await asyncio.gather(*map(credit.get, CUSTOMERS)))


async def test_partitions_move_between_all_engines(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        urls = [
            (await stack.enter_async_context(lab.start(name))).engine_url
            for name in ("etcd", "redis", "nats")
        ]
        config = NodeConfig(
            engine=f"sqlite:///{tmp_path}/main.db", store=f"customers={','.join(urls)}", http="off"
        )
        async with buying(config):
            versions: dict[str, int] = {}
            for url in urls:
                assert 0 in [
                    each["partitions"] for each in await databases(config, "drain", "customers", url)
                ]
                async for item in orders.scan():
                    assert item.version >= versions.get(item.key, 0)
                    versions[item.key] = item.version


@pytest.mark.parametrize("engine", ["postgres", "nats"])
async def test_a_caller_that_predates_the_split_loses_nothing(engine: str, tmp_path: Path) -> None:
    old, acknowledged = App("shop"), list[str]()
    unsplit = old.map("orders", str)

    async def write(count: int) -> None:
        for _ in range(count):
            keys = [f"c{len(acknowledged)}/{n}" for n in range(1 + len(acknowledged) % 3)]
            await unsplit.put_many(dict.fromkeys(keys, "new"))
            acknowledged.extend(keys)
            await asyncio.sleep(0.01)

    async with lab.start(engine) as main, connect(old, config=NodeConfig(engine=main.engine_url)):
        await write(1)
        config = NodeConfig(engine=main.engine_url, store=f"customers=sqlite:///{tmp_path}/a.db")
        moving = asyncio.create_task(databases(config, "rebalance", "customers"))
        with pytest.raises(Unavailable, match="split"):
            await write(20_000)
        await moving
        with pytest.raises(Unavailable, match="restart it with --store customers="):
            await unsplit.get(acknowledged[0])
        async with connect(app, config=config):
            assert {item.key async for item in orders.scan()} >= set(acknowledged)
