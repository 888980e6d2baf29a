"""Days and months pass in a universe, and nothing in it takes that for a fault."""

import re

import pytest

from coterie.testing.simulation import Verdict

from .test_campaign import explored, found

pytestmark = pytest.mark.nightly

ONLY_TIME = {"faults": ("time",), "duration_s": 3.0}


def test_each_kind_of_timer_fires_on_time_and_no_lease_lapses() -> None:
    failing = explored("almanac:app", 1, seed=1, **ONLY_TIME).failing
    assert failing is not None
    assert failing.promise == "eventually some_kind_has_never_been_due", failing.message
    assert failing.fired[-1].what.endswith("without most ticks of heartbeat")
    assert not failing.output


def test_a_comparison_of_dates_is_reached_and_one_jump_is_left() -> None:
    finding = found("almanac:coupons", 6, duration_s=10.0)
    assert finding.repeatable
    (jump,) = finding.result.fired
    assert re.fullmatch(r"\d+ days pass, until \w+ 2026-\d\d-\d\d \d\d:\d\d UTC", jump.what)


def test_universes_begin_before_the_clocks_change_in_the_zone_of_a_schedule() -> None:
    failing = explored("almanac:changes", 10, seed=4, **ONLY_TIME).failing
    assert failing is not None
    assert failing.message.endswith("October")


def test_no_time_is_spent_on_a_program_that_cannot_notice_it() -> None:
    progress = explored("almanac:timeless", 3, **ONLY_TIME).progress
    assert progress.verdicts == {Verdict.OK: 3}
    assert progress.time_s < 3 * 10


def test_keys_are_forgotten_without_an_alarm_of_the_judges() -> None:
    failing = explored("almanac:tolls", 4, **ONLY_TIME).failing
    assert failing is not None
    assert failing.promise == "eventually one_way_has_been_taken_once", failing.message


def test_edges_agree_with_the_centre_after_days() -> None:
    tried = explored("plant:app", 2, edges=2, sync="hours={name}/", **ONLY_TIME)
    assert tried.progress.verdicts == {Verdict.OK: 2}
    assert tried.progress.time_s > 86400
