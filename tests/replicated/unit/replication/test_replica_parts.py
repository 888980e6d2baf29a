"""The parts of replication that do no I/O."""

import itertools
import random

import pytest

from coterie._core.ports.log import Record, Stored
from coterie.replicated.crdt import EMPTY, CrdtEntries, PNCounter, kind_of, unpack
from coterie.replicated.merged.state import table
from coterie.replicated.merged.state.changes import Overlay
from coterie.replicated.merged.state.log_state import CompactionRound, LogState, Uploaded
from coterie.replicated.merged.state.patches import Patch


def test_a_table_and_its_snapshots_behave_like_sorted_dicts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "_PAGE_KEYS", 3)
    rng, kind = random.Random(1), kind_of(PNCounter)
    keys = ["".join(each) for size in (1, 2, 3) for each in itertools.product("\0aé", repeat=size)]
    copies = [(table.PagedTable(), dict[str, CrdtEntries]())]
    for step in range(1, 3000):
        actual, model = rng.choice(copies)
        key, prefix, after = rng.choice(keys), rng.choice(keys)[:-1], rng.choice(keys)[:-1]
        model[key] = rng.choice([EMPTY, kind.update(EMPTY, PNCounter.add, (1, step), 0)[1]])
        actual.set(key, model[key])
        expected = [(k, v) for k, v in sorted(model.items()) if v and k.startswith(prefix) and k > after]
        assert [(k, unpack(v)) for k, v in actual.items(prefix, after)] == expected
        if step % 300 == 0:
            copies.append((actual.copy(), dict(model)))


def test_an_upload_that_comes_twice_revives_nothing() -> None:
    logged, entries = LogState(), kind_of(PNCounter).update(EMPTY, PNCounter.add, (7, 1), 0)[1]
    addition = Uploaded(0, [Patch.between("k", EMPTY, entries)], {7: (0, 1)})
    removal = Uploaded(0, [Patch.between("k", entries, EMPTY)], {7: (1, 2)})
    for offset, (record, expected) in enumerate([(addition, entries), (removal, EMPTY), (addition, EMPTY)]):
        list(logged.take(Stored(offset, Record(b"%d" % offset), 0), record))
        assert logged.get("k") == expected


def test_only_one_of_two_compactors_relays_the_same_intent() -> None:
    logged, kind = LogState(), kind_of(PNCounter)

    def relay(*keys: str) -> CompactionRound:
        draft = Overlay(logged)
        for key in keys:
            draft.write(
                key, lambda entries, dot: kind.update(entries, PNCounter.add, dot, 0), logged.compactor_writer
            )
        return CompactionRound(0, logged.head.turn, list(draft.changes.values()), list(keys))

    for offset, turn in enumerate([relay("b"), relay("a", "b")]):
        list(logged.take(Stored(offset, Record(b"%d" % offset), 0), turn))
    assert ([kind.view(logged.get(key)) for key in "ab"], logged.head.relayed) == ([0, 1], ("b",))
