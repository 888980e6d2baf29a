"""Watermarks, late events and the bounds on state, in virtual time."""

import asyncio
from contextlib import aclosing, suppress
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import pytest
from virtual import entries, on_cluster

from coterie import App, Transaction
from coterie._ops.doctor.doctor import doctor
from coterie.events import Sliding, Topic, Tumbling, View
from coterie.testing import Cluster
from coterie.testing.simulation import World, universe

pytestmark = pytest.mark.ci


class Click(NamedTuple):
    user: str
    time: datetime


app = App("site")
clicks = Topic(app, "clicks", Click, key=lambda click: click.user, partitions=2)
counts, recent = app.map("counts", int), app.map("recent", int)
calls, stalled = app.map("calls", list[int]), app.map("stalled", bool)
window = Tumbling(10, late_s=1, idle_s=2, keep_s=20)
NOON = datetime(2000, 1, 1, 12, tzinfo=UTC)


async def note(txn: Transaction, key: str, count: int) -> None:
    is_stalled = await txn.get(stalled, key)
    while is_stalled:
        await asyncio.sleep(0.5)
        is_stalled = await stalled.get(key)
    if key == "bad":
        raise ValueError(key)
    txn.put(calls, key, [*await txn.get(calls, key, []), count])


counting: dict[str, Any] = {"fold": lambda n, _: n + 1, "initial": 0, "at": lambda c: c.time, "then": note}
tumbling = View(app, clicks, into=counts, window=window, **counting)
sliding = View(app, clicks, into=recent, window=Sliding(10, late_s=1, idle_s=2, most=50), **counting)
simulated = universe(app="test_windows:app", nodes=1, universes=1, shrink=0)


async def click(user: str, *seconds: float, then_wait_s: float = 3) -> None:
    await clicks.publish_many(Click(user, NOON + timedelta(seconds=each)) for each in seconds)
    await asyncio.sleep(then_wait_s)


async def dead_letters() -> list[str]:
    errors = []
    with suppress(TimeoutError):
        async with asyncio.timeout(2):
            async for letter in clicks.dead_letters.read(start="earliest"):
                errors.append(letter.headers["error"].partition(":")[0])  # noqa: PERF401 - it ends by timeout
    return errors


@on_cluster(app, needs_virtual_time=True)
async def test_the_doctor_does_not_advise_replaying_a_late_event(cluster: Cluster) -> None:
    async def advice() -> str:
        report = await doctor(cluster.nodes[0].runtime)
        return next(each.consequence for each in report.findings if each.check == "dead_letters")

    await click("ada", 0, then_wait_s=15)
    await click("ada", 2)
    assert "cannot be replayed" in await advice()
    assert "until you replay" not in await advice()
    await click("bad", 100, then_wait_s=120)
    assert "cannot be replayed" in await advice()
    assert "The other events stay unhandled until you replay them" in await advice()


@on_cluster(app, needs_virtual_time=True)
async def test_the_last_window_closes_and_all_state_expires(cluster: Cluster) -> None:
    key = window.key("ada", NOON)
    await click("ada", 0, 1)
    assert (await counts.get(key), await calls.get(key), await recent.get("ada")) == (2, None, 2)
    await asyncio.sleep(12)
    assert (await counts.get(key), await calls.get(key), await recent.get("ada")) == (2, [2], None)
    await click("ada", 2)
    assert await dead_letters() == ["LateEvent", "LateEvent"]
    assert await counts.get(key) == 2
    await asyncio.sleep(20)
    assert await calls.get(key) == [2]
    stored = await entries(cluster.nodes[0].runtime.ports.store, app)
    assert not [each.key for each in stored if "ada" in each.key and "calls" not in each.key]
    for view in (tumbling, sliding):
        status = await view.status()
        assert (status.live_version, status.ready, status.lag) == (1, True, 0)


@pytest.mark.nightly
@simulated
async def test_an_event_out_of_order_counts_in_later_windows(world: World) -> None:
    await click("ada", 0, 10, 14, 5, then_wait_s=0)
    await click("bob", *[14] * 4)
    assert await calls.get("ada") == [1, 1, 2, *(2, 2, 3)]
    assert await calls.get("bob") == [1, 2, 3, 4]


@on_cluster(app, needs_virtual_time=True)
async def test_an_event_for_a_full_sliding_window_becomes_a_dead_letter() -> None:
    await click("bob", *[0] * 52, then_wait_s=1)
    assert await calls.get("bob") == [*range(1, 51)]
    assert await dead_letters() == ["InvalidArgument"] * 2


@on_cluster(app, needs_virtual_time=True)
async def test_a_backlog_of_more_events_than_a_sliding_window_holds_fills_none() -> None:
    await click("bob", *(number / 2 for number in range(120)), then_wait_s=30)
    assert len(await calls.get("bob")) == 120
    assert await dead_letters() == []


@pytest.mark.nightly
@simulated
async def test_a_stalled_partition_is_not_idle(world: World) -> None:
    await stalled.put("ada", True)
    await click("ada", 0, then_wait_s=0)
    await click("cy", 0, 100, then_wait_s=10)
    await stalled.delete("ada")
    await asyncio.sleep(10)
    assert (await calls.get("ada"), await dead_letters()) == ([1], [])
    async with aclosing(clicks.read(start="earliest")) as events:
        assert {(await anext(events)).partition for _ in range(3)} == {0, 1}, "they have a partition each"


@pytest.mark.nightly
@simulated
async def test_bad_events_harm_no_others(world: World) -> None:
    now = datetime.now(UTC)
    future, naive = now + timedelta(days=999), now.replace(tzinfo=None)
    await clicks.publish_many(
        [Click("eve", now), Click("eve", future), Click("eve", naive), Click("bad", now)]
    )
    await asyncio.sleep(5)
    await clicks.publish(Click("ada", datetime.now(UTC)))
    assert sorted(await dead_letters()) == ["InvalidArgument", "InvalidArgument", "ValueError"]
    assert (await calls.get("ada"), await recent.get("bad")) == ([1], None)


@pytest.mark.nightly
@simulated
async def test_contention_loses_no_event(world: World) -> None:
    # Each conflict of a transaction is its last. The universe has its own process.
    pytest.MonkeyPatch().setattr("coterie._core.storage.contention.Attempts.MAX", 1)
    await asyncio.sleep(3)
    await click("ada", *[0] * 50, then_wait_s=0)
    for _ in range(500):
        await stalled.put("ada", False)
    await asyncio.sleep(10)
    assert (len(await calls.get("ada", [])), await dead_letters()) == (50, [])
