"""Runs the scenarios of strong maps, also with each safeguard removed."""

from __future__ import annotations

from typing import Any

import pytest
from index_upgrade_scenarios import (
    delayed_write,
    old_caller,
    old_handlers,
    two_versions_in_a_storm,
    unique_for_old_writers,
)
from mutation import fails_with_mutant
from strong_map_scenarios import (
    batches_in_a_storm,
    cache_in_a_partition,
    counting_in_a_storm,
    existing_data,
    expiry_in_a_storm,
    indexes_in_a_storm,
    killed_at_a_commit,
    old_writers_in_a_storm,
    rolling_upgrade,
    rotating_keys,
    simulate,
    wrong_clock_alone,
    wrong_clocks,
)

from coterie import (
    Unavailable,
)
from coterie.security.rekey import _Rekeying
from coterie.state.strong import batches as maintenance
from coterie.state.strong import index_records, writes
from coterie.state.strong.caches import _Contents
from coterie.state.strong.counters import StrongCounter
from coterie.state.strong.expiry import ClusterClock, Expiry
from coterie.state.strong.foreign_indexes import ForeignIndexes
from coterie.state.strong.index_records import IndexRecords
from coterie.state.strong.indexes import Index

STORMS = (
    indexes_in_a_storm,
    old_writers_in_a_storm,
    two_versions_in_a_storm,
    expiry_in_a_storm,
    counting_in_a_storm,
    batches_in_a_storm,
)
SEEDS = range(6)
SLOW = pytest.mark.slow("src/coterie/state")


@pytest.mark.parametrize(
    "scenario",
    [
        cache_in_a_partition,
        wrong_clock_alone,
        wrong_clocks,
        rolling_upgrade,
        old_caller,
        delayed_write,
        old_handlers,
        unique_for_old_writers,
        existing_data,
        rotating_keys,
    ],
)
def test_the_promise_holds(scenario: Any) -> None:
    for seed in range(2):
        simulate(scenario, seed)


@SLOW
@pytest.mark.parametrize("scenario", STORMS)
def test_the_promise_holds_in_a_storm(scenario: Any) -> None:
    for seed in SEEDS:
        simulate(scenario, seed)


@SLOW
def test_a_node_may_die_at_every_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_records, "_PAGE", 2)
    seed = 1
    while simulate(killed_at_a_commit, seed) >= seed:
        seed += 1
    assert seed > 12


def test_a_lookup_refuses_to_scan_a_large_map(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_records, "_MAX_SCANNED", 0)
    with pytest.raises(Unavailable, match="still being built"):
        simulate(rolling_upgrade)


@SLOW
@pytest.mark.parametrize(
    ("scenario", "function", "old", "new"),
    [
        (
            indexes_in_a_storm,
            maintenance.maintain,
            ".update(txn, keys)",
            ".update(txn, keys); [txn._reads.pop(k) for k in keys]",
        ),
        (indexes_in_a_storm, IndexRecords._claim, "read_checked, txn, claims", "read_checked, txn, ()"),
        (old_writers_in_a_storm, ForeignIndexes.amend, " + markers", ""),
        (two_versions_in_a_storm, ForeignIndexes.answer, "txn._checks()", "()"),
        (delayed_write, ForeignIndexes.repair, "Commit(markers)", "Commit()"),
        (old_writers_in_a_storm, IndexRecords.catch_up, ", checks)", ")"),
        (expiry_in_a_storm, Expiry._delete, "txn._checks()", "()"),
        (
            expiry_in_a_storm,
            Expiry._fire,
            "(deadline := deadline_of(entry))",
            "(deadline := self._window(timer).start)",
        ),
        (counting_in_a_storm, StrongCounter._compact, ", checks)", ")"),
        (batches_in_a_storm, writes.get_many, "if atomic:", "if False:"),
        (cache_in_a_partition, _Contents.get, "now >= slot.valid_until", "False"),
        (wrong_clock_alone, ClusterClock._synchronize, "votes < self._votes", "False"),
        (wrong_clock_alone, Expiry.unexpired, "not self._clock.agreed", "False"),
        (wrong_clocks, ClusterClock._synchronize, "[:_VOTERS]", "[:0]"),
        (rolling_upgrade, Index.__init__, "fingerprint(function,", "fingerprint(None,"),
        (old_caller, ForeignIndexes.amend, "_markers(marked, commit, combined=True)", "()"),
        (existing_data, IndexRecords.update, "if not self._ready", "if False"),
        (rotating_keys, _Rekeying._rewrite, "deadline_of(entry)", "0"),
        (killed_at_a_commit, StrongCounter.add, "await current_step", "None and current_step"),
    ],
)
def test_a_missing_safeguard_is_found(scenario: Any, function: Any, old: str, new: str) -> None:
    with fails_with_mutant(function, old, new):
        for seed in range(20):
            simulate(scenario, seed)
