"""What `coterie services endpoints` tells Envoy: who gets which part of the requests, and who stands by."""

from __future__ import annotations

import re

import pytest

from coterie._core.cluster.members import Member
from coterie.errors import InvalidArgument
from coterie.services.ops.cli.envoy import assignment, parse_shares

CANARY = {"old": 90.0, "new": 10.0}


def node(release: str = "", zone: str = "", weight: float = 1.0) -> Member:
    offer = {"release": release, "weight": weight}
    return Member(id="", name="", address="", zone=zone, announced={"services": offer})


def percents(*nodes: Member, zone: str = "", shares: dict[str, float] | None = None) -> list[dict[int, int]]:
    """Return for each priority the part of its requests that Envoy gives each node, by its position."""
    by_address = {("10.0.0.1", port): each for port, each in enumerate(nodes)}
    [resource] = assignment("shop", by_address, zone, shares or {})["resources"]
    weights: dict[int, dict[int, int]] = {}
    for group in resource["endpoints"]:
        for each in group["lb_endpoints"]:
            port = each["endpoint"]["address"]["socket_address"]["port_value"]
            assert each["load_balancing_weight"] >= 1, "Envoy refuses 0"
            weights.setdefault(group["priority"], {})[port] = each["load_balancing_weight"]
    levels = [weights[priority] for priority in range(len(weights))]  # Envoy refuses a gap.
    return [
        {port: round(100 * each / sum(level.values())) for port, each in level.items()} for level in levels
    ]


def test_without_shares_only_the_weights_count() -> None:
    assert percents(node("old", "a"), node("old", "b"), node("new", weight=2)) == [{0: 25, 1: 25, 2: 50}]
    assert percents(node(weight=1e-9), node(weight=1e6)) == [{0: 0, 1: 100}]


def test_the_nodes_of_a_release_divide_its_share_in_all_zones() -> None:
    nodes = node("old", "a"), node("old", "b", weight=2), node("new", "b")
    assert percents(*nodes, shares=CANARY) == [{0: 30, 1: 60, 2: 10}]


def test_other_zones_are_standbys_if_the_local_zone_has_a_node() -> None:
    nodes = node(zone="a"), node(zone="b"), node()
    assert percents(*nodes, zone="a") == [{0: 100}, {1: 50, 2: 50}]
    assert percents(*nodes, zone="c") == [{0: 33, 1: 33, 2: 33}]


def test_release_shares_take_precedence_over_the_zone() -> None:
    assert percents(node("new", "a"), node("old", "b"), zone="a", shares=CANARY) == [{0: 10, 1: 90}]
    nodes = node("old", "a"), node("old", "b"), node("new", "b")
    assert percents(*nodes, zone="a", shares=CANARY) == [{0: 90, 2: 10}, {1: 100}]


def test_the_share_of_a_release_without_nodes_goes_to_the_others() -> None:
    assert percents(node("new"), node("new"), shares=CANARY) == [{0: 50, 1: 50}]


def test_shares_are_percentages() -> None:
    assert parse_shares({"a": "99.9", "b": "0.1%", "": "0"}) == {"a": 99.9, "b": 0.1, "": 0}


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"a": "0.9", "b": "0.1"}, "must make 100, not 1$"),
        ({"a": "0"}, "must make 100, not 0"),
        ({"a": "110", "b": "-10"}, "of 'a' must be from 0 to 100"),
        ({"a": "most"}, "not 'most'"),
        ({"a": "nan"}, "not 'nan'"),
    ],
)
def test_bad_shares_are_refused(given: dict[str, str], told: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        parse_shares(given)
    assert re.search(told, raised.value.message)
