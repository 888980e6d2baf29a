"""The classic bugs are found, are made small, and their repaired twins are not blamed.

CI runs a twin in 10 universes, and `make test-all` in 100. The promise is 2,000: COTERIE_UNIVERSES=2000 runs
them all, which takes minutes, and is to be done whenever the simulator, its faults or a checker changes.
"""

import os

import pytest
from seeds import few_or_all, nightly

from coterie.testing.simulation import UniverseRequest, Verdict, run_pinned

from .catalogue import CLASSICS, MAX_UNIVERSES, PAGE, hunt, row, target, universes

pytestmark = pytest.mark.ci

UNIVERSES = int(os.environ.get("COTERIE_UNIVERSES", "100"))
MAX_FAULTS = 3
NAMES = [classic.name for classic in CLASSICS]
IN_CI = {"ack_before_sync", "charged_twice", "lost_update", "stale_replica", "zombie_writer"}
"""The bugs that CI hunts. The others take longer to find and to shrink."""


@pytest.mark.nightly
@pytest.mark.parametrize("name", [name if name in IN_CI else nightly(name) for name in NAMES])
def test_each_classic_bug_is_found_and_shrunk(name: str) -> None:
    found = hunt(name)
    smallest = found.shrunk.result
    print(
        f"{name}: seed {found.first.seed}, {found.universes} universes of at most {MAX_UNIVERSES},"
        f" {len(found.first.fired)} faults shrunk to {found.shrunk.faults}: {smallest.message}"
    )
    assert found.shrunk.faults <= MAX_FAULTS
    assert smallest.promise == found.first.promise
    request = UniverseRequest(seed=smallest.seed, edits=smallest.edits)
    again = run_pinned(target(name, "broken"), request)
    assert (again.verdict, again.message) == (Verdict.VIOLATED, smallest.message)
    assert again.digest == smallest.digest, "the recipe does not replay elsewhere"
    twin = run_pinned(target(name, "repaired"), request)
    assert twin.verdict is Verdict.OK, f"the same recipe breaks the twin: {twin.message}"


@pytest.mark.nightly
@pytest.mark.timeout(60 + UNIVERSES // 2)
@few_or_all("count", 10, UNIVERSES)
@pytest.mark.parametrize("name", NAMES)
def test_the_fixed_version_of_each_bug_passes(name: str, count: int) -> None:
    ran = fired = 0
    for result in universes(name, "repaired", count, jobs=2):
        ran += 1
        fired += len(result.fired)
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
    print(f"{name}: nothing found in {ran} universes with {fired} faults; the promise is 2,000")
    assert ran == count
    assert fired > ran  # What happened is worth the name of a test.


def test_every_classic_bug_has_a_program() -> None:
    assert len(CLASSICS) == 11
    for classic in CLASSICS:
        assert ": " in classic.title, classic
        assert classic.repair, classic


def test_the_documentation_of_the_bugs_matches_the_programs() -> None:
    """The recipes are those of one run; the rest is held against the docstrings."""
    rows = [line for line in PAGE.read_text().splitlines() if line.startswith("| [`")]
    without_recipes = [[*line.split(" | ")[:2], line.split(" | ")[-1]] for line in rows]
    expected = [[*line.split(" | ")[:2], line.split(" | ")[-1]] for line in map(row, CLASSICS)]
    assert without_recipes == expected, "run python tests/testing/simulation/bugs/catalogue.py"
