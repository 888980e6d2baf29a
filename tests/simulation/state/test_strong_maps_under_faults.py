"""Runs the scenarios of strong maps."""

from __future__ import annotations

from typing import Any

import pytest
from index_upgrade_scenarios import (
    change_in_a_large_map,
    change_that_shows_during_the_upgrade,
    change_that_the_code_does_not_show,
    changed_function,
    delayed_write,
    new_version_of_a_unique_index,
    old_caller,
    old_handlers,
    records_of_old_writers,
    rewritten_function,
    two_versions_in_a_storm,
    unique_for_old_writers,
    unique_without_a_backfill,
)
from seeds import few_or_all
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

from coterie.errors import Unavailable
from coterie.state.strong import index_binding

STORMS = (
    indexes_in_a_storm,
    old_writers_in_a_storm,
    two_versions_in_a_storm,
    expiry_in_a_storm,
    counting_in_a_storm,
    batches_in_a_storm,
)


@pytest.mark.slow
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
        change_in_a_large_map,
        change_that_shows_during_the_upgrade,
        change_that_the_code_does_not_show,
        changed_function,
        new_version_of_a_unique_index,
        records_of_old_writers,
        rewritten_function,
        unique_without_a_backfill,
    ],
)
def test_the_promise_holds(scenario: Any) -> None:
    for seed in range(2):
        simulate(scenario, seed)


@pytest.mark.slow
@few_or_all("seeds", 2, 6)
@pytest.mark.parametrize("scenario", STORMS)
def test_the_promise_holds_in_a_storm(scenario: Any, seeds: int) -> None:
    for seed in range(seeds):
        simulate(scenario, seed)


@pytest.mark.slow
def test_a_node_may_die_at_every_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_binding, "_PAGE", 2)
    seed = 1
    while simulate(killed_at_a_commit, seed) >= seed:
        seed += 1
    assert seed > 12


def test_a_lookup_refuses_to_scan_a_large_map(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_binding, "_MAX_SCANNED", 0)
    with pytest.raises(Unavailable, match="still being built"):
        simulate(rolling_upgrade)
