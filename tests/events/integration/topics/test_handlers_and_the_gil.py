"""A handler that holds the GIL for longer than a lease is soon stopped, and its dead letter says so."""

from __future__ import annotations

from contextlib import aclosing
from pathlib import Path

import pytest
from core.integration.tasks.test_the_gil import PROGRAM, three_nodes

pytestmark = [pytest.mark.slow, pytest.mark.servers("postgres")]

HANDLER = """
from coterie.events import Topic

events = Topic(app, "events", int, partitions=1)
events.subscribe(group="all")(hold)
"""


async def test_a_handler_does_not_stall_node_after_node(tmp_path: Path) -> None:
    async with three_nodes(PROGRAM + HANDLER, tmp_path) as declared:
        await declared["events"].publish(1)
        async with aclosing(declared["events"].dead_letters.read(start="earliest")) as letters:
            assert "held the GIL" in str((await anext(letters)).headers)
    assert len((tmp_path / "attempts").read_text()) <= 3
