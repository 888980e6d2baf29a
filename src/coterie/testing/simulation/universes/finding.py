"""Investigates a universe that failed: does it repeat, which smaller one fails alike, what happened in it?"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace

from .shrink import OnRun, Runner, Shrunk, shrink
from .universe import Result, UniverseRequest

__all__ = ["ShrunkFailure", "investigate", "record"]

_EVENTS = 200_000
"""How many events of a universe are kept for its diagram."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShrunkFailure:
    """A universe that failed, made small."""

    first: Result
    """As it was found."""
    result: Result
    """The smallest that breaks the same promise, with its record."""
    runs: int
    """How many universes it took to make it small."""
    repeatable: bool
    """Whether a second run of it had the same hash."""


def record(run: Runner, result: Result) -> Result:
    """Run the universe of `result` again, and keep its events."""
    return run(UniverseRequest(seed=result.seed, edits=result.edits, record=_EVENTS))


def investigate(run: Runner, failing: Result, *, budget: int, on_run: OnRun | None = None) -> ShrunkFailure:
    """Run a universe that failed again, make it small in at most `budget` runs, and record it.

    `on_run` is called as by `shrink`. Ctrl-C ends only the search for a smaller universe.
    """
    if failing.promise == "hung":  # It has said where, and each further run would take all of its time.
        return ShrunkFailure(first=failing, result=failing, runs=0, repeatable=True)
    shrunk, repeatable = Shrunk(failing, 0), True
    # Without a budget, the run for the record is the one that shows whether it repeats.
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
