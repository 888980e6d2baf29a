"""What scans of maps promise is judged without test code, and what is right passes."""

import pytest

from coterie.testing.simulation import Verdict

from .test_campaign import explored

pytestmark = pytest.mark.nightly


def test_scans_keep_their_promises() -> None:
    progress = explored("scanning:app", 6, duration_s=20.0).progress
    assert progress.verdicts == {Verdict.OK: 6}
    assert progress.idle() == []


def test_expiry_and_batches_raise_no_false_alarm() -> None:
    progress = explored("map_features:app", 6, duration_s=15.0).progress
    assert progress.verdicts == {Verdict.OK: 6}
    assert progress.idle() == []


def test_a_scan_that_is_replayed_may_be_old() -> None:
    progress = explored("replayed_scan:app", 1, duration_s=3.0, faults=()).progress
    assert progress.verdicts == {Verdict.OK: 1}
    assert progress.workflows["done"]
