"""The attacks of the threat model against a simulated cluster whose certificates rotate."""

import sys
from pathlib import Path
from typing import Any

import pytest
from seeds import nightly

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned

pytestmark = pytest.mark.nightly


def universe(seed: int, scenario: str, *arguments: object) -> Any:
    file = Path(__file__).with_name("attack_scenarios.py")
    target = Target(f"{file}:{scenario}", arguments or None, tuple(sys.path))
    (result,) = explore_pinned(target, [UniverseRequest(seed=seed)], jobs=1)
    return result


@pytest.mark.parametrize(("seed", "faults"), [nightly(0, False), (1, True)])
def test_the_attacker_gains_nothing(seed: int, faults: bool) -> None:
    result = universe(seed, "siege", faults)
    assert result.verdict is Verdict.OK, f"{result.message}\n{result.detail}"


def test_without_tls_the_attacks_succeed() -> None:
    """The attacker draws its moves, and in about one universe of eight none of them hits a call."""
    assert any(universe(seed, "siege_without_tls").verdict is Verdict.OK for seed in range(4))
