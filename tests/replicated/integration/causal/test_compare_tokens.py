"""`compare_tokens` reports an order only if one token covers the other."""

from typing import Any

import pytest
from causal_sample import app, notes

from coterie.errors import InvalidArgument
from coterie.replicated import compare_tokens
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def test_tokens_are_ordered_within_a_side_of_a_partition_and_concurrent_across(split: Cluster) -> None:
    with split.on(split.nodes[0]):
        _, start = await notes.get("key")
        first = await notes.put("key", "first")
        left = await notes.put("key", "left", after=first)
        _, read = await notes.get("key")
    with split.on(split.nodes[1]):
        right = await notes.put("key", "right")
        _, both = await notes.get("key", after=[left, right], stale=True)

    for earlier, later in [("", start), (start, right), (first, left), (left, both), (right, both)]:
        assert compare_tokens(earlier, later) == "before"
        assert compare_tokens(later, earlier) == "after"
    assert compare_tokens(left, read) == "equal"
    assert compare_tokens(left, right) == "concurrent"
    assert compare_tokens(right, left) == "concurrent"


async def test_a_later_position_in_the_log_does_not_cover_an_undelivered_write(split: Cluster) -> None:
    split.network.heal("notes-2", "log")
    with split.on(split.nodes[0]):
        undelivered = await notes.put("key", "left")
    with split.on(split.nodes[1]):
        delivered = await notes.put("key", "right", durable=True)
    assert compare_tokens(undelivered, delivered) == "concurrent"


async def test_a_write_keeps_its_order_after_it_has_reached_the_engine() -> None:
    async with Cluster(app, nodes=2) as cluster:
        with cluster.on(cluster.nodes[0]):
            undelivered = await notes.put("key", "first")
            durable = await notes.put("key", "second", durable=True)
        with cluster.on(cluster.nodes[1]):
            latest = await notes.put("key", "third", durable=True)
    assert compare_tokens(durable, latest) == "before"
    assert compare_tokens(undelivered, latest) == "before"


@pytest.mark.parametrize("malformed", ["not a token", "AAAA", "é", None, b"", [""]])
def test_a_malformed_token_is_refused(malformed: Any) -> None:
    for pair in [(malformed, ""), ("", malformed), (malformed, malformed)]:
        with pytest.raises(InvalidArgument, match="not a token"):
            compare_tokens(*pair)
