"""How often the same failing function runs in 20 minutes, as a tick, a step, a handler and a reminder.

All four have one policy for failure, so there is one row.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial

import pytest
from virtual import simulate

from coterie import App, Tick, step
from coterie.actors import Actor, actor
from coterie.errors import Unavailable
from coterie.events import Topic
from coterie.services import client
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly

type Function = Callable[[], Awaitable[object]]

NO_LIMIT = 20
"""The count stops when so many nodes have died."""


class Death(Exception):
    """Stands for a function that kills its node."""


def as_tick(app: App, function: Function) -> Function:
    dues, begun = [], asyncio.Event()

    @app.every(3600)
    async def job(tick: Tick) -> None:
        dues.append(tick.due)
        begun.set()
        if tick.due == dues[0]:
            await function()

    return begun.wait


def as_step(app: App, function: Function) -> Function:
    @app.workflow
    async def flow() -> None:
        await step(function, key="only")

    return flow.start


def as_handler(app: App, function: Function) -> Function:
    topic = Topic(app, "topic", int, partitions=1)

    @topic.subscribe(group="group")
    async def handle(event: int) -> None:
        await function()

    return lambda: topic.publish(1)


def as_reminder(app: App, function: Function) -> Function:
    @actor(app)
    class Alarm(Actor[int]):
        async def arm(self) -> None:
            self.remind(self.ring, after_s=1)

        async def ring(self) -> None:
            await function()

    return client(app, Alarm).for_key("one").arm


async def count(declare: Callable[[App, Function], Function], failure: type[Exception]) -> int:
    """Return how often a function runs that always fails. `declare` returns what sets it going."""
    app, runs, dying = App("failing"), 0, asyncio.Queue[None]()

    async def fail() -> None:
        nonlocal runs
        runs += 1
        if failure is Death:
            dying.put_nowait(None)
            await asyncio.Event().wait()
        raise failure("no")

    begin = declare(app, fail)
    async with Cluster(app, nodes=1, lease_s=10) as cluster:
        await begin()
        with suppress(TimeoutError):
            async with asyncio.timeout(1200):
                while runs < NO_LIMIT:
                    await dying.get()
                    await cluster.kill(0)
                    await cluster.add()
    return min(runs, NO_LIMIT) if failure is Death else runs


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Hundreds of tracebacks would take most of the time."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("declare", [as_tick, as_step, as_handler, as_reminder])
def test_each_kind_of_failure_gets_its_expected_number_of_attempts(
    declare: Callable[[App, Function], Function],
) -> None:
    without_limit = pytest.approx(1200 / 3.75, rel=0.05)  # The pauses grow to between 2.5 and 5 seconds.
    row = {ValueError: 10, ConnectionError: 10, Unavailable: without_limit, Death: 5}
    assert {failure: simulate(partial(count, declare, failure), seed=1) for failure in row} == row
