"""Every type obeys the laws of a semilattice and agrees with its model, also while garbage is collected."""

import contextlib
import itertools
import json
from typing import Any

import pytest
from crdt_histories import ACTIONS, KINDS, History, Step, run_seeds
from hypothesis import given, settings
from hypothesis import strategies as st
from state_join import merge

from coterie.errors import CorruptData
from coterie.replicated import crdt
from coterie.replicated.crdt import CrdtEntries, Delta, VersionVector, tree

pytestmark = pytest.mark.ci

STEPS = st.lists(
    st.sampled_from(list(itertools.product(ACTIONS, range(3), range(100)))), min_size=10, max_size=50
)
State = tuple[CrdtEntries, VersionVector]


@pytest.fixture(autouse=True, scope="module")
def small_limits() -> Any:
    """Make short histories split tree nodes, and clear sets by a version vector."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coterie.replicated.crdt.entries._MAX_LISTED", 1)
        patch.setattr(tree, "WIDTH", 4)
        yield


def join(a: State, b: State) -> State:
    seen = a[1].copy()
    seen.join(b[1])
    return merge(*a, *b), seen


@pytest.mark.parametrize("name", KINDS)
@settings(max_examples=25)
@given(steps=STEPS)
def test_merge_is_commutative_associative_idempotent_and_equals_the_deltas(
    name: str, steps: list[Step]
) -> None:
    history = History(name, steps)
    a, b, c = ((node.entries, node.seen.copy()) for node in history.nodes)
    assert join(a, b) == join(b, a)
    assert join(join(a, b), c) == join(a, join(b, c))
    assert join(a, a) == a
    assert join(join(a, b), b) == join(a, b)
    history.step("gossip", 0, 0)
    assert history.nodes[0].entries == join(join(a, b), c)[0]

    history.step("delete", 0, 0)
    assert crdt.is_absent(history.nodes[0].entries)
    assert not history.settle()


@pytest.mark.nightly
@pytest.mark.parametrize("name", KINDS)
def test_long_histories_agree_with_the_model(name: str) -> None:
    run_seeds(name, 300 if name == "counter" else 60)


@pytest.mark.nightly
@given(st.binary(min_size=100, max_size=400))
@settings(max_examples=25)
def test_the_tree_is_a_sorted_set_whose_old_versions_do_not_change(toggles: bytes) -> None:
    model = {(b"a%d" % n, 1, 1, b"") for n in toggles[:40]}
    root = CrdtEntries.of(model).root
    versions = []
    for n in toggles:
        entry = (b"a%d" % n, 1, 1, b"")
        root = tree.remove(root, entry[:3]) if entry in model else tree.insert(root, entry)
        model ^= {entry}
        versions.append((CrdtEntries(root), sorted(model)))
    for (old, before), (new, after) in zip(versions, versions[1 + toggles[0] % 5 :], strict=False):
        assert list(map(set, tree.difference(old.root, new.root))) == [
            {*before} - {*after},
            {*after} - {*before},
        ]
    for entries, held in versions:
        assert (list(entries), len(entries)) == (held, len(held))
        assert list(entries.under(b"a1")) == [entry for entry in held if entry[0].startswith(b"a1")]


def test_damaged_deltas_are_refused_or_leave_a_key_that_can_be_shown_and_deleted() -> None:
    history = History("record", [("both", 0, number) for number in range(8)] * 2)
    entries, refused = crdt.EMPTY, 0
    for delta in history.log:
        data = delta.encode()
        for at, flip in itertools.product(range(min(len(data), 45)), (1, 0xC1)):
            try:
                damaged = Delta.decode(delta.dot, data[:at] + bytes([data[at] ^ flip]) + data[at + 1 :])
            except CorruptData:
                refused += 1
                continue
            after = entries.apply(damaged)
            json.dumps(crdt.render(after))
            with contextlib.suppress(CorruptData):
                history.kind.check(after)
            assert not history.kind.view(crdt.delete(after, (9, 1))[1])
        entries = entries.apply(delta)
    assert refused > 300
