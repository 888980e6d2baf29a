"""`coterie status` shows nodes whose answer it does not understand."""

from typing import Any

import pytest

from coterie._core.cluster.membership import Member, MemberState
from coterie._core.node.status import NodeFacts, status_of


@pytest.mark.parametrize(
    "blocks",
    [
        {},
        {"membership": {"members": "many"}},
        {"membership": {"members": 1}, "detection": {"suspects": 3}},
    ],
)
def test_a_node_of_another_version_is_listed(blocks: dict[str, dict[str, Any]]) -> None:
    facts = NodeFacts(
        id="1",
        name="a",
        app="shop",
        version="9.9",
        uptime_s=1,
        ready=True,
        reasons=(),
        engines={},
        blocks=blocks,
    )
    member = Member(id="1", name="a", address="elsewhere:1", state=MemberState.SERVING)
    status = status_of(member, facts)
    assert status.facts is None
    assert "9.9" in status.error
