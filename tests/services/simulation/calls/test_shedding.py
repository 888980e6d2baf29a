"""With no settings, a node refuses what it cannot answer in time, and nothing else."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest
from virtual import virtual

from coterie import App, CoterieError
from coterie.errors import Outcome, Overloaded
from coterie.services import Policy, client, service, set_defaults
from coterie.services.resilience import PowerOfTwo
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def outcomes(
    work: Callable[[], Awaitable[None]], phases: list[tuple[int, float]], limit: int | None = None
) -> list[Counter[str]]:
    """Make so many calls with such a pause between them, for each phase. Return how the calls have ended."""
    app, counts = App("shop"), [Counter[str]() for _ in phases]
    set_defaults(app, policy=Policy(retry=None))

    @service(app, limit=limit)
    class Reports:
        async def build(self) -> None:
            await work()

    async def call(count: Counter[str]) -> None:
        try:
            await reports.build()
        except CoterieError as error:
            count[f"{error.code} {error.outcome}"] += 1
        else:
            count["ok"] += 1

    # With a balancer, a call goes over the wire.
    reports = client(app, Reports, balancer=PowerOfTwo())
    async with Cluster(app, nodes=1, lease_s=60), asyncio.TaskGroup() as calls:
        for count, (number, pause_s) in zip(counts, phases, strict=True):
            for _ in range(number):
                calls.create_task(call(count))
                await asyncio.sleep(pause_s)
    return counts


@virtual
async def test_at_three_times_its_capacity_a_method_keeps_working_and_then_recovers() -> None:
    pool = asyncio.Semaphore(2)

    async def twenty_a_second() -> None:
        async with pool:
            await asyncio.sleep(0.1)

    _, overload, _, after = await outcomes(
        twenty_a_second, [(900, 1 / 60), (1200, 1 / 60), (50, 0.2), (50, 0.1)]
    )
    assert overload.keys() == {"ok", "overloaded not_applied"}
    assert overload["ok"] >= 0.95 * 20 * 20
    assert after == {"ok": 50}


@pytest.mark.parametrize(("takes_s", "phases"), [(4.5, [(300, 0.05)]), (1.0, [(3, 2.0), (500, 0.0)])])
@virtual
async def test_slow_calls_and_bursts_are_not_refused(takes_s: float, phases: list[tuple[int, float]]) -> None:
    counts = await outcomes(lambda: asyncio.sleep(takes_s), phases)
    assert counts == [{"ok": number} for number, _ in phases]


@pytest.mark.parametrize(
    ("earlier", "outcome"), [("", Outcome.NOT_APPLIED), ("call", Outcome.UNKNOWN), ("put", Outcome.UNKNOWN)]
)
@virtual
async def test_a_refusal_is_not_applied_all_the_way_up_unless_there_was_an_effect(
    earlier: str, outcome: Outcome
) -> None:
    app = App("shop")
    sales = app.map("sales", int)

    @service(app)
    class Stock:
        async def take(self, is_full: bool) -> None:
            if is_full:
                raise Overloaded("too many buyers")

    @service(app)
    class Shop:
        async def buy(self, depth: int) -> None:
            if depth:
                return await client(app, Shop).buy(depth - 1)
            if earlier:
                await (sales.put("a", 1) if earlier == "put" else client(app, Stock).take(False))
            return await client(app, Stock).take(True)

    async with Cluster(app, nodes=1):
        with pytest.raises(Overloaded) as refused:
            await client(app, Shop).buy(2)
    assert refused.value.outcome is outcome


@virtual
async def test_refusals_end_when_a_slow_method_has_stopped_hanging() -> None:
    hangs_until = asyncio.get_running_loop().time() + 10

    async def work() -> None:
        await asyncio.sleep(60 if asyncio.get_running_loop().time() < hangs_until else 4.0)

    during, after = await outcomes(work, [(600, 0.05), (200, 0.05)])
    assert during["overloaded not_applied"]
    assert after == {"ok": 200}


@pytest.mark.parametrize(
    ("limit", "timeout_s", "is_shed"), [(None, None, True), (100, None, False), (None, 2.0, False)]
)
@virtual
async def test_a_limit_or_an_inner_timeout_saves_the_healthy_calls_of_a_method_that_mostly_hangs(
    limit: int | None, timeout_s: float | None, is_shed: bool
) -> None:
    durations_s = itertools.cycle([60, 60, 60, 0.01])

    async def work() -> None:
        async with asyncio.timeout(timeout_s):
            await asyncio.sleep(next(durations_s))

    (count,) = await outcomes(work, [(100, 0.2)], limit)
    assert ("overloaded not_applied" in count) is is_shed
    assert (count["ok"] < 25) is is_shed
