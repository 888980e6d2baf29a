"""The model of topics accepts what may happen, and names what may not."""

import pytest

from coterie.errors import InvalidArgument
from coterie.testing.history import MODELS, Interval
from coterie.testing.history.operations import NEVER

# `a` and `b` are one batch, `c` is concurrent with it, and `d` follows both.
PUBLISHED = [
    Interval(0, "publish", "k", ["a", "b"], None, "ok", 0, 2),
    Interval(1, "publish", "k", ["c"], None, "ok", 1, 3),
    Interval(2, "publish", "k", ["?"], None, "unknown", 4, NEVER),
    Interval(0, "publish", "k", ["d"], None, "ok", 5, 6),
    Interval(0, "publish", "k", ["!"], None, "fail", 7, 8),
]


def verdict(handled: str, f: str = "drain", **options: bool) -> str:
    found = MODELS["topic"].decide(
        [*PUBLISHED, Interval(0, f, "k", None, list(handled), "ok", 9, 10)], **options
    )
    return found.anomaly or found.status


@pytest.mark.parametrize(
    ("handled", "expected"),
    [
        ("abcd", "ok"),
        ("acb?d", "ok"),
        ("cabd?", "ok"),
        ("abc", "lost"),
        ("abcdd", "repeated-effect"),
        ("bcad", "wrong-order"),
        ("abdc", "wrong-order"),
        ("abcd!", "phantom"),
        ("abcdx", "phantom"),
    ],
)
def test_a_topic_must_deliver_each_event_once_and_in_order(handled: str, expected: str) -> None:
    assert verdict(handled) == expected


def test_weaker_topic_promises_allow_duplicates_or_disorder_but_no_loss() -> None:
    assert verdict("abcabd", at_least_once=True) == verdict("dcba", ordered=False) == "ok"
    assert verdict("aabc", at_least_once=True, ordered=False) == "lost"


def test_only_a_drain_shows_that_nothing_is_lost() -> None:
    assert (verdict("ab", "read"), verdict("aa", "read")) == ("inconclusive", "repeated-effect")


def test_events_must_be_distinct() -> None:
    with pytest.raises(InvalidArgument, match="does not fit"):
        MODELS["topic"].decide(PUBLISHED * 2)
