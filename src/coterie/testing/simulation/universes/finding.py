"""Investigates a failed simulation: checks that it is reproducible, shrinks it, and records its events."""

from contextlib import suppress
from dataclasses import dataclass, replace

from .shrink import OnRun, Runner, Shrunk, shrink
from .universe import Result, UniverseRequest

_EVENTS = 200_000
"""How many events of a universe are kept for its diagram."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShrunkFailure:
    """A failed simulation, before and after shrinking."""

    first: Result
    """The failure as it was first found, before shrinking."""
    result: Result
    """The smallest simulation found that fails in the same way, with its recorded events."""
    runs: int
    """How many simulations were run during shrinking."""
    repeatable: bool
    """Whether running the simulation again gave the same trace hash."""


def record(run: Runner, result: Result) -> Result:
    """Run the universe of `result` again, and keep its events."""
    return run(UniverseRequest(seed=result.seed, edits=result.edits, record=_EVENTS))


def investigate(run: Runner, failing: Result, *, budget: int, on_run: OnRun | None = None) -> ShrunkFailure:
    """Reproduce a failed simulation, shrink it in at most `budget` runs, and record its events.

    `on_run` is called as by `shrink`. Ctrl-C ends only the search for a smaller universe.
    """
    if failing.promise == "hung":  # The stack is already known, and each rerun would last until the timeout.
        return ShrunkFailure(first=failing, result=failing, runs=0, repeatable=True)
    shrunk = Shrunk(failing, 0)
    repeatable = True
    # Without a budget, the recording run alone shows whether the failure is reproducible.
    with suppress(KeyboardInterrupt):
        again = run(UniverseRequest(seed=failing.seed, edits=failing.edits)) if budget else failing
        repeatable = again.digest == failing.digest and again.promise == failing.promise
        if repeatable:
            shrunk = shrink(run, failing, budget=budget, on_run=on_run)
    recorded = record(run, shrunk.result)
    return ShrunkFailure(
        first=failing,
        result=replace(shrunk.result, record=recorded.record),
        runs=shrunk.runs,
        repeatable=repeatable and recorded.digest == shrunk.result.digest,
    )
