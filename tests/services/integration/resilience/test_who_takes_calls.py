"""Which node takes a call: by weight, by zone, and none that is about to leave."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator

import pytest
from resilience_place import calling, eventually
from virtual import virtual

from coterie import App
from coterie._core.node import NodeConfig
from coterie._core.ports.context import current
from coterie.errors import InvalidConfiguration
from coterie.services import ServiceSettings, client, service
from coterie.services.resilience import Balancer, LeastRequests, Local, Policy, RoundRobin, Weighted
from coterie.testing import Cluster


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
async def test_a_canary_gets_its_twentieth() -> None:
    site = Site()
    app, cls = an_app(site)
    work = client(app, cls, balancer=Weighted())
    async with Cluster(app, nodes=1) as cluster:
        await cluster.add(weight=1 / 19)
        async with calling(app, cluster):
            for _ in range(200):
                await work.once()
    assert site.calls == {"1": 190, "2": 10}


@pytest.mark.parametrize("inner", [LeastRequests(), Weighted()])
@virtual
async def test_calls_stay_in_the_zone_of_their_caller(inner: Balancer) -> None:
    site = Site()
    app, cls = an_app(site)
    near, west = client(app, cls, balancer=Local(inner=inner)), client(app, cls, balancer=Local("west"))
    async with Cluster(app, nodes=1) as cluster:
        await cluster.add(zone="east")
        await cluster.add(zone="west")
        async with calling(app, cluster, zone="east"):
            for _ in range(30):
                await near.once()
            assert site.calls == {"2": 30}
            for _ in range(30):
                await west.once()
            assert site.calls == {"2": 30, "3": 30}
        async with calling(app, cluster, zone="north"):
            for _ in range(60):
                await near.once()
        assert min(site.calls.values()) > 0, "a zone without the service calls all others"


@pytest.mark.parametrize("zones", [2, 6, 12])
@virtual
async def test_calls_stay_in_their_zone_however_many_zones_there_are(zones: int) -> None:
    site = Site()
    app, cls = an_app(site)
    near = client(app, cls, balancer=Local())
    async with Cluster(app, nodes=1) as cluster:
        for zone in range(1, zones):
            await cluster.add(zone=f"zone-{zone}")
        async with calling(app, cluster, zone="zone-1"):
            for _ in range(30):
                await near.once()
    assert site.calls == {"2": 30}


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


@pytest.mark.parametrize(
    "wrong", [{"weight": 0.0}, {"weight": float("nan")}, {"zone": "a\nb"}, {"release": "a=b"}]
)
def test_a_wrong_weight_zone_or_release_is_refused(wrong: dict[str, float | str]) -> None:
    with pytest.raises(InvalidConfiguration):
        (NodeConfig if "zone" in wrong else ServiceSettings)(**wrong)  # type: ignore[arg-type]
