"""Encrypted, per-tenant maps and topics keep all promises of plain ones while keys rotate under faults."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from coterie.testing.simulation import Verdict
from coterie.testing.simulation.program import Campaign, Trial

pytestmark = pytest.mark.exhaustive


def test_no_rent_is_lost_or_booked_for_another_tenant() -> None:
    trial = Trial(app="landlord:app", faults=("crash", "pause", "partition", "engine"), duration_s=30)
    campaign = Campaign(trial, path=(str(Path(__file__).parent), *sys.path), seeds=range(4), jobs=1)
    for _ in campaign.run():
        assert campaign.failing is None, campaign.failing.message
    assert campaign.progress.verdicts == {Verdict.OK: 4}
    assert campaign.progress.events > 20
