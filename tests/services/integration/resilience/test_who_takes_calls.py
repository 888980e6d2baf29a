"""Which node takes a call: the one that the balancer chooses, and none that is about to leave."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator

import pytest
from resilience_place import calling, eventually
from round_robin import RoundRobin
from virtual import virtual

from coterie import App
from coterie._core.node import NodeConfig
from coterie._core.ports.context import current
from coterie.errors import InvalidConfiguration
from coterie.services import client, service
from coterie.services.resilience import Policy
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class Site:
    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()
        self.gate = asyncio.Event()
        self.gate.set()


def an_app(site: Site) -> tuple[App, type]:
    app = App("shop")

    @service(app)
    class Work:
        async def once(self) -> None:
            site.calls[current().node[-1]] += 1
            await site.gate.wait()

        async def where(self) -> AsyncIterator[str]:
            yield current().node[-1]

    return app, Work


@virtual
async def test_a_caller_that_hosts_the_service_obeys_a_balancer_that_it_names() -> None:
    site = Site()
    app, cls = an_app(site)
    plain, patient = client(app, cls), client(app, cls, policy=Policy(timeout_s=9))
    in_turn = client(app, cls, balancer=RoundRobin())
    async with Cluster(app, nodes=3) as cluster:
        await asyncio.sleep(1)
        with cluster.on(cluster.nodes[0]):
            for _ in range(30):
                await plain.once()
                await patient.once()
            assert site.calls == {"1": 60}
            for _ in range(30):
                await in_turn.once()
            assert site.calls == {"1": 70, "2": 10, "3": 10}
            assert {node for _ in range(3) async for node in in_turn.where()} == {"1", "2", "3"}


@virtual
async def test_the_last_node_answers_its_own_calls_while_it_drains() -> None:
    site = Site()
    app, cls = an_app(site)
    in_turn = client(app, cls, balancer=RoundRobin())
    async with Cluster(app, nodes=1) as cluster:
        await cluster.nodes[0].drain()
        await in_turn.once()
    assert site.calls == {"1": 1}


@virtual
async def test_a_draining_node_finishes_its_calls_and_gets_no_new_ones() -> None:
    site = Site()
    app, cls = an_app(site)
    work = client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        site.gate.clear()
        calls = [asyncio.ensure_future(work.once()) for _ in range(10)]
        await eventually(lambda: site.calls.total() == 10)
        assert site.calls["1"] > 0
        before = site.calls["1"]
        drained = asyncio.ensure_future(cluster.nodes[0].drain())
        await asyncio.sleep(0.01)
        later = [asyncio.ensure_future(work.once()) for _ in range(10)]
        await eventually(lambda: site.calls.total() == 20)
        assert site.calls["1"] == before
        assert not drained.done()
        site.gate.set()
        await asyncio.gather(*calls, *later, drained)


def test_a_wrong_zone_is_refused() -> None:
    with pytest.raises(InvalidConfiguration):
        NodeConfig(zone="a\nb")
