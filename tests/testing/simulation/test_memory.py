"""What a node has finished leaves its memory. All times are virtual."""

import asyncio
import gc
import weakref

import pytest
from virtual import virtual

from coterie import App
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class Local:
    """A local variable of the program."""


class PassingError(Exception):
    pass


@pytest.mark.parametrize("kind", ["message", "event"])
@virtual
async def test_work_that_has_failed_once_is_collected(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("CRITICAL", "coterie")  # A captured record keeps its traceback.
    app, variables, runs = App("tidy"), weakref.WeakSet[Local](), list[int]()
    marks, orders = app.map("marks", int), Topic(app, "orders", int, partitions=1)

    @orders.subscribe(group="g")
    async def work(number: int) -> None:
        variables.add(local := Local())
        runs.append(number)
        await marks.put("last", number)
        if runs.count(number) == 1:
            raise PassingError(local)

    @actor(app)
    class Clerk(Actor[int]):
        async def later(self, number: int) -> None:
            self.remind(self._work, number, after_s=0)

        async def _work(self, number: int) -> None:
            await work(number)

    async with Cluster(app, nodes=1):
        for number in range(10):
            await (orders.publish if kind == "event" else client(app, Clerk).for_key("a").later)(number)
            await asyncio.sleep(2)
        gc.collect()
        assert len(runs) == 20
        assert len(variables) <= 1
