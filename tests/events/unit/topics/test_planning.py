"""Plans are balanced within each group and across groups, and they settle."""

from collections import Counter
from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.events.partitions.planning import plans

MEMBERS = st.lists(st.sampled_from("abcdef"), min_size=1, unique=True)
SIZES = st.dictionaries(st.sampled_from([f"{group}/t" for group in "ghijkl"]), st.integers(1, 9), min_size=1)


def test_groups_with_one_partition_spread_as_nodes_join() -> None:
    sizes = dict.fromkeys(["-/t", "-/u", "-/v", "g/t", "g/u", "g/v"], 1)
    planned: dict[str, tuple[str, ...]] = {}
    for members in ("a", "ab", "abc"):
        planned = plans(planned, dict.fromkeys(sizes, members), sizes)
    for group in "-g":
        assert {planned[f"{group}/{topic}"][0] for topic in "tuv"} == set("abc")


@pytest.mark.ci
@given(SIZES, st.lists(MEMBERS, min_size=1, max_size=5))
def test_partition_plans_are_balanced_and_stable(sizes: dict[str, int], history: list[list[str]]) -> None:
    planned: dict[str, tuple[str, ...]] = {}
    for members in history:
        planned = plans(planned, dict.fromkeys(sizes, members), sizes)
        assert {unit: len(plan) for unit, plan in planned.items()} == sizes
        for counts in map(Counter, (*planned.values(), chain(*planned.values()))):
            assert counts.keys() <= set(members)
            assert max(counts.values()) - min(counts[each] for each in members) <= 1
        assert plans(planned, dict.fromkeys(sizes, members), sizes) == planned


@pytest.mark.nightly
@given(SIZES, st.data())
def test_nodes_that_know_different_groups_agree(sizes: dict[str, int], data: st.DataObject) -> None:
    members = {unit: data.draw(MEMBERS) for unit in sizes}
    stored: dict[str, tuple[str, ...]] = {}
    for turn, node in enumerate("abcdef" * 10):
        planned = plans(stored, members, {unit: sizes[unit] for unit in sizes if node in members[unit]})
        assert turn < 54 or planned.items() <= stored.items()
        stored |= planned
