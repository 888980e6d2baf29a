"""Policies at work between the nodes of a cluster: fail-over, repeats, breakers, deadlines."""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import pytest
from resilience_place import calling, counted, eventually
from round_robin import RoundRobin
from virtual import virtual

from coterie import App, Retry, deadline
from coterie._core.ports.context import current
from coterie.errors import (
    DeadlineExceeded,
    Outcome,
    Overloaded,
    RateLimited,
    RemoteError,
    Unavailable,
)
from coterie.services import Policy, client, idempotent, on_policy, service, set_defaults
from coterie.services.resilience import (
    BreakerConfig,
    ConsistentHash,
    PolicyEvent,
    QueueConfig,
    Rate,
    RetryBudgetConfig,
)
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

QUICK = Retry(base_s=0.001, longest_s=0.002)
GENEROUS = Retry(attempts=6, base_s=0.001, longest_s=0.002)
AMPLE = RetryBudgetConfig(ratio=5, burst=1000)


class Faults:
    """What each node does with calls, by the number in its name."""

    def __init__(self) -> None:
        self.failing: set[str] = set()
        self.slow: set[str] = set()
        self.calls: Counter[str] = Counter()
        self.retries: list[int] = []
        self.release = asyncio.Event()
        self.on_call: Callable[[], None] = lambda: None

    async def work(self) -> str:
        here = current()
        name = here.node[-1]
        self.calls[name] += 1
        self.retries.append(here.metadata.retry if here.metadata else 0)
        self.on_call()
        if name in self.failing:
            raise Unavailable(f"{name} is broken")
        if name in self.slow:
            await self.release.wait()
        return name


def an_app(faults: Faults, app_policy: Policy | None = None) -> tuple[App, type]:
    app = App("shop")
    set_defaults(app, policy=app_policy)

    @service(app)
    class Work:
        async def once(self) -> str:
            return await faults.work()

        @idempotent(by_nature=True)
        async def again(self, key: str = "") -> str:
            return await faults.work()

        @idempotent(by_nature=True)
        async def bug(self) -> str:
            await faults.work()
            raise ZeroDivisionError("a bug")

    return app, Work


@pytest.fixture
def faults() -> Faults:
    return Faults()


@virtual
async def test_an_idempotent_call_is_retried_on_another_node(faults: Faults) -> None:
    app, cls = an_app(faults, Policy(retry=GENEROUS, retry_budget=AMPLE))
    work = client(app, cls)
    async with Cluster(app, nodes=3) as cluster, calling(app, cluster):
        faults.failing = {"1", "2"}
        assert {await work.again() for _ in range(10)} == {"3"}
        assert max(faults.retries) > 0, "the metadata tell the attempt"
        failed = faults.calls["1"] + faults.calls["2"]
        assert failed > 0
        assert faults.calls["3"] == 10


@virtual
async def test_a_non_idempotent_call_is_not_retried(faults: Faults) -> None:
    app, cls = an_app(faults)
    work = client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        faults.failing = {"1", "2"}
        with pytest.raises(Unavailable) as caught:
            await work.once()
        assert caught.value.outcome is Outcome.UNKNOWN
        assert faults.calls.total() == 1


@virtual
async def test_retries_stay_within_the_budget(faults: Faults) -> None:
    budget = RetryBudgetConfig(ratio=0.1, floor_per_s=0, burst=5)
    app, cls = an_app(faults, Policy(retry=Retry(base_s=0, longest_s=0), retry_budget=budget))
    work = client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        faults.failing = {"1", "2"}
        for _ in range(100):
            with pytest.raises(Unavailable):
                await work.again()
    assert faults.calls.total() <= 100 + 5 + 10


@virtual
async def test_a_failing_node_is_left_out_and_others_are_not(faults: Faults) -> None:
    breaker = BreakerConfig(min_calls=4, open_s=30.0)
    app, cls = an_app(faults, Policy(retry=None, breaker=breaker))
    work = client(app, cls, balancer=RoundRobin())
    async with Cluster(app, nodes=3) as cluster, calling(app, cluster):
        faults.failing = {"2"}
        for _ in range(30):
            with suppress(Unavailable):
                await work.again()
        assert faults.calls["2"] == 4, "as many as it takes to be sure"
        faults.failing = {"1", "2", "3"}
        for _ in range(2):
            faults.calls.clear()
            for _ in range(30):
                with pytest.raises(Unavailable):
                    await work.again()
        assert len(faults.calls) >= 2, "when all breakers are open, no node is avoided"


@virtual
async def test_bugs_count_against_a_node_and_declared_errors_do_not(faults: Faults) -> None:
    app, cls = an_app(faults, Policy(breaker=BreakerConfig(min_calls=4, open_s=30.0)))
    work = client(app, cls, balancer=RoundRobin())
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster) as connection:
        for _ in range(20):
            with pytest.raises(RemoteError):
                await work.bug()
        assert counted(connection)["open"] == 2


@virtual
async def test_the_deadline_bounds_all_attempts(faults: Faults) -> None:
    patient = Retry(attempts=100, base_s=0.01, longest_s=0.01)
    app, cls = an_app(faults, Policy(retry=patient, retry_budget=RetryBudgetConfig(burst=1000)))
    work = client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        faults.failing = {"1", "2"}
        until = asyncio.get_running_loop().time() + 0.1
        with deadline(0.1), pytest.raises((Unavailable, DeadlineExceeded)) as caught:
            await work.again()
        assert caught.value.outcome is Outcome.UNKNOWN, "also if the last attempt never began"
        assert asyncio.get_running_loop().time() < until + 0.1
        with deadline(0.0), pytest.raises(DeadlineExceeded) as late:
            await work.again()
        assert late.value.outcome is Outcome.NOT_APPLIED


@virtual
async def test_the_outcome_of_an_error_covers_all_attempts(faults: Faults) -> None:
    """The first attempt may have had its effect; that the second reached nobody does not change that."""
    app, cls = an_app(faults)
    work = client(app, cls)
    async with Cluster(app, nodes=1) as cluster, calling(app, cluster):
        faults.failing = {"1"}
        faults.on_call = lambda: cluster.network.cut("caller", cluster.nodes[0].name)
        with deadline(0.3), pytest.raises((Unavailable, DeadlineExceeded)) as caught:
            await work.again()
        assert caught.value.outcome is Outcome.UNKNOWN
        assert faults.calls.total() == 1


@virtual
async def test_a_slow_attempt_is_retried_on_another_node(faults: Faults) -> None:
    app, cls = an_app(faults, Policy(attempt_timeout_s=0.05, retry=GENEROUS, retry_budget=AMPLE))
    work = client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        faults.slow = {"1"}
        assert {await work.again() for _ in range(3)} == {"2"}


@virtual
async def test_a_key_stays_with_its_node(faults: Faults) -> None:
    app, cls = an_app(faults)
    work = client(app, cls, balancer=ConsistentHash(), key="key")
    async with Cluster(app, nodes=3) as cluster, calling(app, cluster):
        for key in "abcdefgh":
            assert len({await work.again(key) for _ in range(5)}) == 1
        assert len(faults.calls) > 1


@virtual
async def test_nodes_that_die_are_not_noticed_by_callers(faults: Faults) -> None:
    app, cls = an_app(faults)
    work = client(app, cls)
    async with Cluster(app, nodes=3) as cluster, calling(app, cluster):
        for _ in range(20):
            await work.once()
        await cluster.kill(0)
        assert {await work.once() for _ in range(50)} == {"2", "3"}


@virtual
async def test_a_client_has_a_rate_and_a_limit_of_its_own(faults: Faults) -> None:
    app, cls = an_app(faults)
    bounds = Policy(rate=Rate(rate=1, per=60, burst=3), limit=1, queue=QueueConfig(length=0), retry=None)
    work, free = client(app, cls, policy=bounds), client(app, cls)
    async with Cluster(app, nodes=1) as cluster, calling(app, cluster) as connection:
        faults.slow = {"1"}
        first = asyncio.ensure_future(work.once())
        await eventually(lambda: faults.calls["1"] == 1)
        with pytest.raises(Overloaded, match="Work is overloaded: it has 1 calls in flight") as full:
            await work.again()
        assert full.value.outcome is Outcome.NOT_APPLIED
        faults.release.set()
        assert await first == await work.once() == "1"
        with pytest.raises(RateLimited, match="the rate limit of Work was exceeded") as limited:
            await work.once()
        assert 50 < (limited.value.retry_after_s or 0) <= 60
        assert await free.once() == "1"
        assert faults.calls["1"] == 3, "what was refused has not begun"
        assert (counted(connection)["shed"], counted(connection)["limited"]) == (1, 1)


@virtual
async def test_policy_listeners_are_notified_of_each_attempt(faults: Faults) -> None:
    app, cls = an_app(faults, Policy(retry=GENEROUS, retry_budget=AMPLE))
    work, events = client(app, cls), list[PolicyEvent]()

    @on_policy(app)
    def broken(event: PolicyEvent) -> None:
        raise ZeroDivisionError

    on_policy(app)(events.append)
    async with Cluster(app, nodes=1) as cluster, calling(app, cluster) as connection:
        await work.once()
        assert [(e.kind, e.name, e.attempt) for e in events] == [("attempt", "Work.once", 1)]
        assert events[0].target == cluster.nodes[0].wire_address
        events.clear()
        faults.failing = {"1"}
        with pytest.raises(Unavailable):
            await work.again()
        attempts = [event.attempt for event in events if event.kind == "attempt"]
        assert attempts == [1, 2, 3, 4, 5, 6]
        assert faults.calls["1"] == 7
        assert "attempt" not in counted(connection), "what is counted at every call is counted elsewhere"
