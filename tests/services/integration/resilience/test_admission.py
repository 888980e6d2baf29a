"""A node takes on as much as the code says, of a service and of each method."""

import asyncio

import pytest
from resilience_place import calling, eventually, samples, waiting
from virtual import virtual

from coterie import App
from coterie.errors import DeadlineExceeded, Outcome, Overloaded
from coterie.services import Policy, client, limit, service, set_defaults
from coterie.services.resilience import QueueConfig
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class Site:
    """What the service was asked, in the order in which it began; it answers once the gate is open."""

    def __init__(self) -> None:
        self.order: list[str] = []
        self.gate = asyncio.Event()

    async def work(self, name: str) -> None:
        self.order.append(name)
        await self.gate.wait()


def an_app(site: Site) -> tuple[App, type]:
    app = App("shop")
    set_defaults(app, policy=Policy(retry=None, timeout_s=30.0))

    @service(app, limit=2, queue=QueueConfig(length=0))
    class Work:
        @limit(1, queue=QueueConfig(length=4, target_s=10.0, interval_s=10.0))
        async def heavy(self, name: str) -> None:
            await site.work(name)

        async def light(self, name: str) -> None:
            await site.work(name)

    return app, Work


@virtual
async def test_a_method_with_a_limit_leaves_room_for_the_others() -> None:
    site = Site()
    app, cls = an_app(site)
    work = client(app, cls)
    async with Cluster(app, nodes=1) as cluster, calling(app, cluster):
        calls = [asyncio.ensure_future(work.heavy("heavy"))]
        await eventually(lambda: site.order)
        calls.append(asyncio.ensure_future(work.heavy("waits")))
        await eventually(lambda: waiting(cluster.nodes[0])["Work.heavy"] == 1)
        calls.append(asyncio.ensure_future(work.light("light")))
        await eventually(lambda: len(site.order) == 2)
        assert site.order == ["heavy", "light"], "who waits for the method takes no room from the service"
        site.gate.set()
        await asyncio.gather(*calls)
    assert site.order == ["heavy", "light", "waits"]


@virtual
async def test_a_call_rejected_by_the_service_releases_its_method_slot() -> None:
    site = Site()
    app, cls = an_app(site)
    work = client(app, cls)
    async with Cluster(app, nodes=1) as cluster, calling(app, cluster):
        calls = [asyncio.ensure_future(work.light(name)) for name in ("a", "b")]
        await eventually(lambda: len(site.order) == 2)
        for _ in range(3):
            with pytest.raises(
                Overloaded, match="Work on shop-1 is overloaded: it has 2 calls in flight"
            ) as caught:
                await work.heavy("too much")
            assert caught.value.outcome is Outcome.NOT_APPLIED
        site.gate.set()
        await asyncio.gather(*calls)
        await work.heavy("later")
    assert site.order == ["a", "b", "later"]


@virtual
async def test_a_wait_for_the_method_ends_at_the_deadline() -> None:
    site = Site()
    app, cls = an_app(site)
    work, hasty = client(app, cls), client(app, cls, policy=Policy(retry=None, timeout_s=0.05))
    async with Cluster(app, nodes=1) as cluster, calling(app, cluster):
        first = asyncio.ensure_future(work.heavy("first"))
        await eventually(lambda: site.order)
        with pytest.raises(DeadlineExceeded):
            await hasty.heavy("too late")
        await eventually(lambda: waiting(cluster.nodes[0])["Work.heavy"] == 0)
        site.gate.set()
        await first
        await work.heavy("later")
    assert site.order == ["first", "later"]


@virtual
async def test_the_limit_of_the_app_applies_to_services_without_their_own() -> None:
    app = App("shop")
    set_defaults(app, limit=64)

    @service(app, limit=1)
    class Work:
        async def ask(self) -> None: ...

    @service(app)
    class Other:
        async def ask(self) -> None: ...

    async with Cluster(app, nodes=1) as cluster:
        limits = {each.labels[0]: each.value for each in samples(cluster.nodes[0], "coterie_service_limit")}
    assert limits == {"Work": 1, "Other": 64}
