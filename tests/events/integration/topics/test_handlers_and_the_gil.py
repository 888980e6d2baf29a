"""A handler that holds the GIL for seconds does not cost its node the partition."""

from pathlib import Path

import pytest
from core.cluster.test_the_gil import PROGRAM, three_nodes
from virtual import until

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres")]

HANDLER = """
from coterie.events import Topic

events = Topic(app, "events", int, partitions=1)
handled = app.map("handled", bool)


@events.subscribe(group="all")
async def handle(event: int) -> None:
    hold()
    await handled.put("event", True)
"""


async def test_a_handler_does_not_stall_node_after_node(tmp_path: Path) -> None:
    async with three_nodes(PROGRAM + HANDLER, tmp_path) as declared:
        await declared["events"].publish(1)
        await until(lambda: declared["handled"].get("event"))
    assert len((tmp_path / "attempts").read_text()) == 1
