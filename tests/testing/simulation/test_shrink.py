"""Shrinking, on universes that are made up: which faults and which noise it takes is known."""

from collections.abc import Callable

import pytest

from coterie.testing.simulation import Edits, Result, Shrunk, UniverseRequest, Verdict, shrink
from coterie.testing.simulation.storms import Fired
from coterie.testing.simulation.tape import Edit, Tape
from coterie.testing.simulation.universes.shrink import runs_of

pytestmark = pytest.mark.ci

FAULTS = ("fault/0", "fault/1", "fault/2", "fault/3")
NOISE = ("link/a>b", "link/b>a", "disk/a")


def shrunk_by(breaks: Callable[[frozenset[str]], bool], budget: int = 200) -> Shrunk:
    """Shrink a universe that is violated if `breaks` says so of the streams that are not calm."""

    def run(request: UniverseRequest) -> Result:
        active = frozenset(label for label in (*FAULTS, *NOISE) if request.edits.find(label) is None)
        # A fault of which some draws are calm happens all the same.
        happens = [
            label for label in FAULTS if (e := request.edits.find(label)) is None or e.calm_from is None
        ]
        return Result(
            seed=request.seed,
            edits=request.edits,
            verdict=Verdict.VIOLATED if breaks(active | frozenset(happens)) else Verdict.OK,
            promise="promise",
            fired=tuple(Fired(label, "kill", 0.0, 1.0, label) for label in happens),
            labels=(*FAULTS, *NOISE),
        )

    return shrink(run, run(UniverseRequest(seed=1, edits=Edits())), budget=budget)


def labels(shrunk: Shrunk) -> set[str]:
    return {fired.label for fired in shrunk.result.fired}


def test_only_the_faults_that_matter_are_left() -> None:
    assert labels(shrunk_by(lambda active: {"fault/1", "fault/3"} <= active)) == {"fault/1", "fault/3"}


def test_a_fault_that_only_shifts_random_draws_is_removed_with_the_link_noise() -> None:
    def breaks(active: frozenset[str]) -> bool:
        # Neither fault 0 nor the noise of the link can go alone, and the disk's noise has to stay.
        return {"fault/1", "disk/a"} <= active and ("fault/0" in active) == ("link/a>b" in active)

    shrunk = shrunk_by(breaks)
    assert labels(shrunk) == {"fault/1"}


def test_shrinking_stays_within_its_budget_to_the_end() -> None:
    for budget in range(30):
        assert shrunk_by(lambda active: "fault/2" in active, budget).runs <= budget


def test_an_aimed_fault_moves_up_when_the_runs_before_it_are_removed() -> None:
    def run(request: UniverseRequest) -> Result:
        """Each run visits one site. It breaks if a long fault hits the run 20."""
        tape, visits, fired = Tape(request.seed, request.edits), 0, list[Fired]()
        for number in range(30):
            if tape._stream(f"run/clerk/{number}").fraction() is not None:
                visits += 1
                stream = tape._stream(f"aim/commit/{visits}")
                if stream.chance(0.01) and stream.uniform(0, 8) > 7.9 and number == 20:
                    fired.append(Fired(f"aim/commit/{visits}", "aimed", 0.0, 8.0, "late"))
        verdict = Verdict.VIOLATED if fired else Verdict.OK
        return Result(seed=1, edits=request.edits, verdict=verdict, fired=tuple(fired), labels=tape.labels)

    failing = run(UniverseRequest(seed=1, edits=Edits({"aim/commit/21": Edit(None, {0: 0.0, 1: 0.999})})))
    assert runs_of(shrink(run, failing).result) == ["run/clerk/20"]
