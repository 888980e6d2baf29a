"""A test that freezes time, with freezegun or time-machine, does not hang."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from functools import partial
from pathlib import Path

import fastavro  # noqa: F401 - freezegun resolves lazy imports, and this module would keep a frozen class
import pytest
import time_machine
from freezegun import freeze_time

from coterie import App, Retry, Task, Workflow, now, remember, sleep, step
from coterie.errors import DeadlineExceeded
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

type Freeze = Callable[[], AbstractContextManager[object]]

PAST = datetime(2020, 1, 15, 12, tzinfo=UTC)
FUTURE = datetime(2060, 1, 15, 12, tzinfo=UTC)
FREEZERS = {
    "freezegun": freeze_time,
    "freezegun, ticking": partial(freeze_time, tick=True),
    "freezegun, real asyncio": partial(freeze_time, real_asyncio=True),
    "time-machine": partial(time_machine.travel, tick=False),
}
in_every_way = pytest.mark.parametrize(
    ("freezer", "at", "freezes_first"),
    [(name, at, first) for name in FREEZERS for at in (PAST, FUTURE) for first in (True, False)],
    ids=lambda value: str(getattr(value, "year", value)),
)


def declare() -> tuple[App, Task[[datetime], date], Workflow[[], date]]:
    app = App("shop")
    attempts = []

    @app.task(retry=Retry(attempts=2, base_s=0.01), timeout_s=30)
    def date_of(moment: datetime) -> date:
        attempts.append(moment)
        if len(attempts) == 1:
            raise OSError("busy")
        return moment.date()

    @app.workflow
    async def tomorrow() -> date:
        await sleep(timedelta(days=1))
        return await step(date_of, now())

    return app, date_of, tomorrow


@in_every_way
def test_a_plain_test_works_at_the_frozen_time(freezer: str, at: datetime, freezes_first: bool) -> None:
    app, date_of, tomorrow = declare()
    with ExitStack() as stack:
        if freezes_first:
            stack.enter_context(FREEZERS[freezer](at))
        cluster = stack.enter_context(Cluster(app, nodes=1, lease_s=30).sync)
        if not freezes_first:
            stack.enter_context(FREEZERS[freezer](at))
        assert date_of.sync.start(datetime.now(UTC)).result() == at.date()
        run = tomorrow.sync.start()
        cluster.run_until_idle()
        cluster.advance(timedelta(days=1))
        assert run.result() == at.date() + timedelta(days=1)


@in_every_way
async def test_an_async_test_works_at_the_frozen_time(
    freezer: str, at: datetime, freezes_first: bool
) -> None:
    app, date_of, tomorrow = declare()
    with ExitStack() as outer:
        if freezes_first:
            outer.enter_context(FREEZERS[freezer](at))
        async with Cluster(app, nodes=1, lease_s=30) as cluster:
            with ExitStack() as inner:
                if not freezes_first:
                    inner.enter_context(FREEZERS[freezer](at))
                assert await date_of.run(datetime.now(UTC)) == at.date()
                run = await tomorrow.start()
                await cluster.run_until_idle()
                await cluster.advance(timedelta(days=1))
                assert await run.result() == at.date() + timedelta(days=1)


def test_a_timeout_passes_while_time_is_frozen() -> None:
    app = App("shop")

    @app.task(retry=Retry(attempts=1000))
    def fail() -> None:
        raise OSError("busy")

    with freeze_time(PAST), Cluster(app, nodes=1, lease_s=30, engine="sqlite").sync as cluster:
        fail.sync.start()
        with pytest.raises(DeadlineExceeded):
            cluster.run_until_idle(timeout_s=0.1)


@pytest.mark.parametrize("zone", [UTC, timezone(timedelta(hours=2)), None])
def test_frozen_times_are_values_even_if_the_program_is_imported_meanwhile(zone: timezone | None) -> None:
    with freeze_time(PAST):
        app = App("shop")

        @dataclass
        class Order:
            placed: datetime | None
            due: date

        @app.task(retry=Retry(attempts=1))
        async def confirm(order: Order, at: datetime) -> tuple[Order, datetime, date]:
            return order, at, await remember("today", date.today)

        order = Order(datetime.now(zone), PAST.date())
        with Cluster(app, nodes=1, lease_s=30).sync:
            arrived, at, today = confirm.sync.run(order, datetime.now(zone))
        assert (arrived, today) == (order, PAST.date())
        assert at.isoformat() == arrived.placed.isoformat() == datetime.now(zone).isoformat()


def test_a_connection_outside_a_test_cluster_keeps_its_timers(tmp_path: Path) -> None:
    app = App("shop")
    lock = app.lock("till")
    with freeze_time(PAST), app.sync.connect(f"sqlite:///{tmp_path}/shop.db"):
        app.sync(asyncio.sleep)(0.01)
        with lock.sync:
            pass


def test_moving_the_frozen_time_makes_a_delayed_run_due() -> None:
    app, date_of, _ = declare()
    with freeze_time(PAST) as frozen, Cluster(app, nodes=1, lease_s=30).sync as cluster:
        run = date_of.options(after_s=timedelta(days=1)).sync.start(PAST)
        frozen.tick(timedelta(days=2))
        cluster.run_until_idle()
        assert run.status().status == "done"
