"""A step that runs again reads from an eventual map what it has read before."""

from uuid import uuid4

import pytest
from core.effects.test_rules import Twice
from virtual import virtual

from coterie import App
from coterie.replicated import EventualMap, PNCounter
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@virtual
async def test_every_read_of_an_eventual_map_is_replayed() -> None:
    app = App("reads")
    twice, done = Twice(app), app.map("done", bool)
    likes = EventualMap(app, "likes", PNCounter)

    async def change() -> None:
        key = uuid4().hex
        await likes.update("a", PNCounter.add)
        await likes.update(key, PNCounter.add)

    async def look() -> object:
        seen = (
            (await likes.get("a")).value,
            [(each.key, each.value.value) async for each in likes.scan()],
        )
        return seen, await done.put("done", True)

    async with Cluster(app, nodes=1):
        await change()
        first, second = await twice(look, change)
        assert first == second
