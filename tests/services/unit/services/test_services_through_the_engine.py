"""A process that cannot connect to any node calls its app's services through the engine."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from virtual import increment, virtual

from coterie import App, CoterieError
from coterie._core.cluster.membership import MembershipBlock
from coterie.errors import Outcome, Unavailable, Unsupported
from coterie.services import client, service
from coterie.services.resilience import ConsistentHash
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("shop")
counts = app.map("counts", int)


@app.error
class Refused(CoterieError):
    pass


@service(app)
class Till:
    async def pay(self, name: str, slow_s: float = 0) -> str:
        if not name:
            raise Refused("no name")
        await increment(counts, name)
        await asyncio.sleep(slow_s)
        return name

    async def follow(self, name: str) -> AsyncIterator[int]:
        yield 1


till = client(app, Till, balancer=ConsistentHash(), key="name")
NAMES = [f"customer-{number}" for number in range(10)]


@asynccontextmanager
async def isolated() -> AsyncIterator[Cluster]:
    async with Cluster(app, nodes=2) as cluster:
        for node in cluster.nodes:
            await node.runtime.block(MembershipBlock).membership.update(unreachable="a firewall")
        await asyncio.sleep(0.1)
        cluster.network.cut(*(node.name for node in cluster.nodes))
        yield cluster


@virtual
async def test_results_and_declared_errors_arrive_from_each_node() -> None:
    async with isolated():
        assert [await till.pay(name) for name in NAMES] == NAMES
        assert [await counts.get(name) for name in NAMES] == [1] * len(NAMES)
        with pytest.raises(Refused, match="no name"):
            await till.pay("")


@virtual
async def test_a_plain_call_is_not_repeated_when_its_node_dies() -> None:
    async with isolated() as cluster:
        calls = asyncio.gather(*(till.pay(name, 3) for name in NAMES), return_exceptions=True)
        await asyncio.sleep(1)
        await cluster.kill(1)
        errors: list[Any] = [each for each in await calls if isinstance(each, Exception)]
        assert 0 < len(errors) < len(NAMES)
        assert {(type(each), each.outcome) for each in errors} == {(Unavailable, Outcome.UNKNOWN)}
        assert [await counts.get(name) for name in NAMES] == [1] * len(NAMES)


@virtual
async def test_a_stream_is_refused_with_the_remedy() -> None:
    async with isolated():
        with pytest.raises(Unsupported, match="direct connection"):
            await anext(till.follow("ada"))
