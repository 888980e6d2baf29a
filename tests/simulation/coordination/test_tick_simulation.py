"""Every tick of a daily job has its effect exactly once, over 10,000 days with crashes."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.testing.simulation import Request, Target, Verdict, explore_pinned
from coterie.testing.simulation.universes.universe import Settings

FILE = Path(__file__).parent / "tick_scenarios.py"
LONG = Settings(max_time_s=2e9, max_events=50_000_000, timeout_s=240)


@pytest.mark.engines
def test_every_tick_of_ten_thousand_days_has_its_effect_once() -> None:
    (result,) = explore_pinned(Target(f"{FILE}:ten_thousand_days"), [Request(seed=1)], LONG)
    assert result.verdict is Verdict.OK, f"{result.message}\n{result.detail}"
    assert result.value["days"] >= 10_000
    assert result.value["ticks"] >= result.value["days"]
    assert result.value["crashes"] > 1_500
    assert result.value["again"] > 20, "runs were cut off and run again"
