"""Every tick of a daily job has its effect exactly once, over thousands of days with crashes."""

from __future__ import annotations

from pathlib import Path

import pytest
from seeds import few_or_all

from coterie.testing.simulation import Request, Target, Verdict, explore_pinned
from coterie.testing.simulation.universes.universe import Settings

FILE = Path(__file__).parent / "tick_scenarios.py"
LONG = Settings(max_time_s=2e9, max_events=50_000_000, timeout_s=240)


@pytest.mark.slow
@few_or_all("days", 2_000, 10_000)
def test_every_tick_of_many_years_has_its_effect_once(days: int) -> None:
    (result,) = explore_pinned(Target(f"{FILE}:many_days", (days,)), [Request(seed=1)], LONG)
    assert result.verdict is Verdict.OK, f"{result.message}\n{result.detail}"
    assert result.value["days"] >= days
    assert result.value["ticks"] >= result.value["days"]
    assert result.value["crashes"] > 0.15 * days
    assert result.value["again"] > days / 500, "runs were cut off and run again"
