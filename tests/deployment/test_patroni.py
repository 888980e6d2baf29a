"""A busy Django site meets a kill, a partition and a switchover of the primary, under real Patroni.

The oracle reads the row that each SQL effect writes, and a file of notes that no failover can change. A
note tells of a confirmed commit, or of the work of a plain task, which may be done more than once.

Work must go on while the former primary is still silent, because its return would end most waits.
With synchronous replication, one run waits through all failovers, and the doctor must name it.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable
from functools import partial

import pytest
from benchmarks.cluster._failover import (
    FAULTS,
    PLAIN_WORK,
    ROUTES,
    WORK,
    Effect,
    Route,
    Site,
    deploy,
    numbers,
    work_of,
)
from long_waits import wait_for_finding
from requirements import program, require_network_namespaces

# Linux gives up on a silent connection after 924 s, so a longer limit could hide a stall.

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.servers("etcd", "patroni", "postgres"),
    pytest.mark.timeout(900),
]

UNFINISHED = ("scheduled", "queued", "running", "retrying", "waiting", "parked")


@pytest.fixture(autouse=True)
def require_the_platform() -> None:
    require_network_namespaces()
    program("haproxy")


def repeated(effects: Iterable[Effect]) -> list[Effect]:
    return [effect for effect, count in Counter(effects).items() if count > 1]


def noted(site: Site) -> list[Effect]:
    return [(note.kind, note.number) for note in site.notes()]


def lost(site: Site) -> set[Effect]:
    """Return the confirmed commits that the primary does not have."""
    confirmed = {effect for effect in noted(site) if not effect[0].startswith("token/")}
    return confirmed - site.done()


async def wait_for(site: Site, effects: set[Effect]) -> None:
    try:
        await site.until(lambda: effects <= site.done())
    except asyncio.CancelledError:
        print("Still missing:", sorted(effects - site.done()))
        raise


async def see_progress(site: Site) -> None:
    """Wait for a new tick, and for the work of enough new orders to use every lock and every event key."""
    before = len(site.notes())
    await site.until(lambda: len(numbers(noted(site)[before:], "placed")) >= 8)
    await wait_for(site, work_of(numbers(noted(site)[before:], "placed")))
    await site.until(lambda: numbers(noted(site)[before:], "tick"))


async def see_all_work_end(site: Site, *, but: str = "") -> None:
    await site.stop_the_load()
    await site.until(lambda: not site.query("SELECT id FROM coterie_outbox"))
    while [run for run in await site.runs(*UNFINISHED) if run["run"] != but]:
        assert not await site.runs("parked")
    assert not await site.runs("failed")


async def see_only_the_endless_wait(site: Site) -> None:
    """The relay and the subscription count as waiting too, until they have run for a while without errors."""
    summary = ", and "
    while ", and " in summary:
        finding = await wait_for_finding(partial(site.manage, "coterie"), "the end of an outage")
        summary = finding["summary"]
    assert "the run export/1. The last error: the archive has closed" in summary


@pytest.mark.parametrize("route", ROUTES)
async def test_with_synchronous_replication_nothing_is_lost_or_doubled(route: Route) -> None:
    async with deploy(route, synchronous=True) as site:
        await site.start_an_endless_wait()
        await see_progress(site)
        for fault in FAULTS:
            await site.fail_over(fault)
            await see_progress(site)
            await wait_for(site, work_of(numbers(site.rows(), "placed")))
            await site.repair()
        await see_all_work_end(site, but="export/1")

        orders = numbers(site.rows(), "placed")
        ticks = numbers(site.rows(), "tick")
        await wait_for(site, work_of(orders) | {("tick", tick) for tick in range(min(ticks), max(ticks))})
        assert not lost(site)
        assert not repeated(site.rows())
        assert {effect for effect in site.done() if effect[0] in WORK} == work_of(orders)
        assert not [effect for effect in repeated(noted(site)) if effect[0] not in PLAIN_WORK]

        await see_only_the_endless_wait(site)


async def test_with_asynchronous_replication_nothing_stays_stuck() -> None:
    """Run this with `-s` to see what was lost or repeated."""
    async with deploy("moving address", synchronous=False) as site:
        await see_progress(site)
        for fault in FAULTS:
            lost_before = lost(site)
            if fault != "switchover":  # It waits for the standby, so it loses nothing.
                await site.stop_replication()
                await see_progress(site)
            await site.fail_over(fault)
            await see_progress(site)
            assert fault == "switchover" or lost(site) - lost_before
            await site.repair()
        await see_all_work_end(site)

        await wait_for(site, work_of(numbers(site.rows(), "placed")))
        assert not repeated(site.rows())
        print("Confirmed, and lost:", Counter(kind for kind, _ in lost(site)))
        print("Done again:", sorted(repeated(noted(site))))
