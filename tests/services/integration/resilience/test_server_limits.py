"""A node takes no more than it can do, turns the rest away before it begins, and the callers go elsewhere."""

import asyncio
from collections import Counter

import pytest
from resilience_place import calling, eventually, waiting
from virtual import virtual

from coterie import App, Retry
from coterie._core.ports.context import current
from coterie.errors import InvalidConfiguration, Outcome, Overloaded
from coterie.services import Policy, client, priority, service, set_defaults
from coterie.services.resilience import QueueConfig, RetryBudgetConfig
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

PATIENT = Policy(
    retry=Retry(attempts=50, base_s=0.01, longest_s=0.05), retry_budget=RetryBudgetConfig(burst=1000)
)


class Site:
    def __init__(self) -> None:
        self.busy: Counter[str] = Counter()
        self.most: Counter[str] = Counter()
        self.order: list[str] = []
        self.gate = asyncio.Event()

    async def work(self, name: str, takes_s: float | None) -> None:
        node = current().node
        self.order.append(name)
        self.busy[node] += 1
        self.most[node] = max(self.most[node], self.busy[node])
        await (self.gate.wait() if takes_s is None else asyncio.sleep(takes_s))
        self.busy[node] -= 1


def an_app(site: Site, app_policy: Policy | None, limit: int) -> tuple[App, type]:
    app = App("shop")
    set_defaults(app, policy=app_policy)

    @service(app, limit=limit)
    class Work:
        async def usual(self, name: str, takes_s: float | None = None) -> None:
            await site.work(name, takes_s)

        @priority(0)
        async def urgent(self, name: str) -> None:
            await site.work(name, None)

    return app, Work


@virtual
async def test_rejected_calls_go_to_another_node() -> None:
    site = Site()
    app, cls = an_app(site, PATIENT, 2)
    work = client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        await asyncio.gather(*(work.usual(str(n), 0.01) for n in range(60)))
    assert len(site.order) == 60, "each exactly once, though no method is idempotent"
    assert set(site.most.values()) == {2}


@virtual
async def test_a_call_that_waits_too_long_is_rejected_as_not_applied() -> None:
    site = Site()
    app, cls = an_app(site, Policy(retry=None), 1)
    work = client(app, cls)
    async with Cluster(app, nodes=1) as cluster, calling(app, cluster):
        first = asyncio.ensure_future(work.usual("first"))
        await eventually(lambda: site.order)
        with pytest.raises(
            Overloaded, match=r"Work on shop-1 is overloaded: it has 1 calls in flight"
        ) as caught:
            await work.usual("second")
        assert caught.value.outcome is Outcome.NOT_APPLIED
        assert caught.value.retry_after_s
        site.gate.set()
        await first
    assert site.order == ["first"]


@virtual
async def test_higher_priority_calls_go_first() -> None:
    site = Site()
    app, cls = an_app(site, PATIENT, 1)
    work = client(app, cls)
    async with Cluster(app, nodes=1) as cluster, calling(app, cluster):
        calls = [asyncio.ensure_future(work.usual("first"))]
        await eventually(lambda: site.order)
        calls.append(asyncio.ensure_future(work.usual("later")))
        await eventually(lambda: waiting(cluster.nodes[0])["Work"] == 1)
        calls.append(asyncio.ensure_future(work.urgent("urgent")))
        await eventually(lambda: waiting(cluster.nodes[0])["Work"] == 2)
        site.gate.set()
        await asyncio.gather(*calls)
    assert site.order == ["first", "urgent", "later"]


@virtual
async def test_without_a_queue_no_call_waits() -> None:
    site, app = Site(), App("shop")
    set_defaults(app, policy=Policy(retry=None))

    @service(app, limit=1, queue=QueueConfig(length=0))
    class Work:
        async def usual(self, name: str) -> None:
            await site.work(name, None)

    work = client(app, Work)
    async with Cluster(app, nodes=1) as cluster, calling(app, cluster):
        first = asyncio.ensure_future(work.usual("first"))
        await eventually(lambda: site.order)
        with pytest.raises(Overloaded, match="1 calls in flight and 0 waiting"):
            await work.usual("second")
        node = cluster.nodes[0]
        shown = {family.name: family.samples for family in node._metrics.collect()}
        assert [each.value for each in shown["coterie_service_limit"]] == [1]
        assert [each.value for each in shown["coterie_service_waiting"]] == [0]
        assert [each.labels for each in shown["coterie_policy_events_total"]] == [("Work.usual", "shed")]
        site.gate.set()
        await first
    with pytest.raises(InvalidConfiguration, match="queue= without limit="):
        service(app, queue=QueueConfig())(type("Other", (Work,), {}))


def test_only_the_four_priorities_are_accepted() -> None:
    with pytest.raises(InvalidConfiguration, match="0, 1, 2 or 3, got 4"):
        priority(4)
