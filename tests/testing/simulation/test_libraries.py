"""Unmodified libraries work inside of the simulation, and do the same in every run."""

from importlib import import_module
from pathlib import Path

import pytest

from coterie.testing.simulation import Target, UniverseRequest, Verdict, run_pinned

pytestmark = pytest.mark.nightly

FILE = Path(__file__).parent / "library_scenarios.py"


@pytest.mark.parametrize(
    ("scenario", "library"),
    [
        ("aiohttp", "aiohttp"),
        ("redis", "redis"),
        ("postgres", "asyncpg"),
        ("postgres_over_tls", "asyncpg"),
    ],
)
def test_third_party_libraries_run_deterministically_in_the_simulator(scenario: str, library: str) -> None:
    import_module(library)
    first, second = (run_pinned(Target(f"{FILE}:{scenario}"), UniverseRequest(seed=1)) for _ in range(2))
    assert first.verdict is Verdict.OK, f"{first.message}\n{first.detail}\n{first.output}"
    assert first.digest == second.digest
