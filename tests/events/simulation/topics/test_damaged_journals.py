"""The journal of a handler is damaged."""

import asyncio

import pytest
from virtual import FaultyCluster, entries, increment, virtual

from coterie import App
from coterie._core.ports.store import Commit, Put
from coterie.events import Topic

pytestmark = pytest.mark.ci


@virtual
async def test_an_event_whose_journal_is_damaged_holds_up_no_other() -> None:
    app = App("damaged")
    counts, topic = app.map("counts", int), Topic(app, "events", int, partitions=1)

    @topic.subscribe(group="group")
    async def handle(event: int) -> None:
        await increment(counts, str(event))
        if event == 1:
            for entry in await entries(cluster.store, app):
                if entry.key.endswith("/000000001"):
                    await cluster.store.commit(Commit((Put(entry.key, b"damaged"),)))
            raise ConnectionError

    async with FaultyCluster(app) as cluster:
        await topic.publish(1, key="a")
        await topic.publish(2, key="a")
        await asyncio.sleep(120)
        assert [await counts.get("1"), await counts.get("2")] == [1, 1]
