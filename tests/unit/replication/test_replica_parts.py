"""The parts of replication that do no I/O."""

from __future__ import annotations

import itertools
import random

import pytest

from coterie.state.crdt import EMPTY, Counter, Entries, kind_of, unpack
from coterie.state.merged import table
from coterie.state.merged.roster import Replica, ReplicaState, Roster, logs_of


def test_a_table_and_its_snapshots_behave_like_sorted_dicts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "_PAGE_KEYS", 3)
    rng, kind = random.Random(1), kind_of(Counter)
    keys = ["".join(each) for size in (1, 2, 3) for each in itertools.product("\0aé", repeat=size)]
    copies = [(table.Table(), dict[str, Entries]())]
    for step in range(1, 3000):
        actual, model = rng.choice(copies)
        key, prefix, after = rng.choice(keys), rng.choice(keys)[:-1], rng.choice(keys)[:-1]
        model[key] = rng.choice([EMPTY, kind.update(EMPTY, Counter.add, (1, step), 0)[1]])
        actual.set(key, model[key])
        expected = [(k, v) for k, v in sorted(model.items()) if v and k.startswith(prefix) and k > after]
        assert [(k, unpack(v)) for k, v in actual.items(prefix, after)] == expected
        if step % 300 == 0:
            copies.append((actual.copy(), dict(model)))


def replica(name: str, version: int = 1, state: ReplicaState = ReplicaState.ACTIVE) -> Replica:
    return Replica(name, name, "", name, {"likes": 3}, version=version, state=state)


def test_a_new_node_moves_only_the_partitions_that_it_gets() -> None:
    roster, logs = Roster(), logs_of("likes", 3)
    roster.merge(map(replica, "abcde"))
    before = [set(roster.owners(log)) for log in logs]
    roster.merge([replica("f")])
    gained = [name for log, old in zip(logs, before, strict=True) for name in set(roster.owners(log)) - old]
    assert set(gained) == {"f"}
    assert 20 < len(gained) < 44  # A fair share is 32.


def test_rosters_agree_in_whatever_order_they_learn() -> None:
    records = [replica("a"), replica("a", 1, ReplicaState.FORGOTTEN), replica("a", 2)]
    for count in (2, 3):
        for order in itertools.permutations(records[:count]):
            roster = Roster()
            roster.merge(order)
            assert roster.records == {"a": records[count - 1]}
