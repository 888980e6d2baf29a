"""Makes a failing universe small: fewer faults, less work and calmer draws that break the same promise.

Each step edits the tape, and keeps the edit if the universe still breaks the same promise. It removes
faults first, by delta debugging (Zeller and Hildebrandt, 2002), and then the runs of workloads. Then it makes
whole streams of noise calm, and then single draws of the faults that are left. At the end it removes faults
together with the noise, because a fault may matter only through what the links drew after it.

The universes of an app offer their workload through these streams:

    second/<n>            calm: the workload and the faults end after n seconds
    run/<client>/<n>      calm: the client leaves that run out
    pause/<client>/<n>    seeds the run and the pause before it; calm: there is no pause
    workload              changes all those seeds
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from ..tape import Edit, Edits, Tape
from .universe import Result, UniverseRequest, Verdict

__all__ = ["OnRun", "Runner", "Shrunk", "runs_of", "shrink"]

Runner = Callable[[UniverseRequest], Result]
OnRun = Callable[[int, Result], object]

_DRAWS_OF_A_FAULT = 8
"""How many draws of one fault are made calm; no class has more that matter."""

_RUNS_FOR_ANOTHER_WORKLOAD = 25
"""One in this many runs of the budget tries another workload, without any faults."""

_NOISE = ("link/*", "dns/*", "disk/*", "schedule", "collide/*")
"""The streams that are neither faults nor entropy."""


@dataclass(frozen=True, slots=True)
class Shrunk:
    """The smallest universe found that breaks the same promise, and how many runs that took."""

    result: Result
    runs: int

    @property
    def faults(self) -> int:
        return len(self.result.fired)


class _Search:
    def __init__(self, run: Runner, failing: Result, budget: int, on_run: OnRun | None) -> None:
        self._run = run
        self.budget = budget
        self._on_run = on_run
        self.best = failing
        self.runs = 0

    @property
    def exhausted(self) -> bool:
        return self.runs >= self.budget

    def attempt(self, edits: Edits) -> bool:
        """Run with `edits`, and make it the best if it breaks the same promise."""
        if self.exhausted or edits == self.best.edits:
            return False
        self.runs += 1
        result = self._run(UniverseRequest(seed=self.best.seed, edits=edits))
        same = result.verdict is self.best.verdict and result.promise == self.best.promise
        if same:
            self.best = result
        if self._on_run is not None:
            self._on_run(self.runs, self.best)
        return same


def shrink(run: Runner, failing: Result, *, budget: int = 200, on_run: OnRun | None = None) -> Shrunk:
    """Return a universe no larger than `failing` that breaks the same promise, in at most `budget` runs.

    `on_run` is called after each run with the number of runs and the smallest result so far. Ctrl-C ends
    the search and returns that result.
    """
    if failing.verdict in {Verdict.OK, Verdict.INCONCLUSIVE}:
        return Shrunk(failing, 0)
    search = _Search(run, failing, budget, on_run)
    with suppress(KeyboardInterrupt):
        _pin_aimed_faults(search)
        _remove_all_faults(search)
        _shorten(search, halving=False)
        _remove_faults(search)
        _shorten(search)
        _remove_first_runs(search)
        _remove_runs(search)
        _calm_noise(search)
        _calm_draws(search)
        _remove_faults_with_noise(search)
        _begin_earlier(search)
        _shorten(search)
    return Shrunk(search.best, search.runs)


def _labels_of_faults(result: Result) -> list[str]:
    return [fired.label for fired in result.fired]


def runs_of(result: Result) -> list[str]:
    """Return the labels of the runs of workloads that have begun, in order."""
    labels = (label for label in result.labels if label.startswith("run/"))
    return [label for label in labels if result.edits.find(label) != Edit()]


def _remove_all_faults(search: _Search) -> None:
    """Try without any fault. Faults move all that follows, so a race may then need another workload."""
    if search.best.fired and "workload" in search.best.labels:
        calm = search.best.edits.calm([*_labels_of_faults(search.best), "fault*", "aim/*"])
        count = search.budget // _RUNS_FOR_ANOTHER_WORKLOAD
        others = (calm.with_edit("workload", Edit(None, {0: number / count})) for number in range(count))
        any(map(search.attempt, (calm, *others)))


def _shorten(search: _Search, *, halving: bool = True) -> None:
    """End the workload where the universe has failed, and then as early as bisection finds."""
    low, high = 0, sum(label.startswith("second/") for label in search.best.labels)
    if high and not halving:
        search.attempt(search.best.edits.calm([f"second/{high}"]))
    while halving and low + 1 < high:
        middle = (low + high) // 2
        low, high = (
            (low, middle) if search.attempt(search.best.edits.calm([f"second/{middle}"])) else (middle, high)
        )


def _remove_first_runs(search: _Search) -> None:
    """Remove the runs before the first aimed fault, but for a few.

    An aimed fault is `aim/<site>/<n>`: it hits the n-th visit of its site. So it has to move up.
    """
    best, runs = search.best, runs_of(search.best)
    aimed = [label for label in _labels_of_faults(best) if label.startswith("aim/")]
    before = [label for label in best.labels[: best.labels.index(aimed[0])] if label in runs] if aimed else []
    for kept in (count for count in (1, 2, 3, 4, 6, 9, 14) if count < len(before)):
        gone = best.labels[: best.labels.index(before[-kept])]
        visits = Counter(label.rpartition("/")[0] for label in gone)
        edits = best.edits.calm([*before[:-kept], *aimed])
        for label in aimed:
            site, _, number = label.rpartition("/")
            stream = Tape(best.seed, best.edits).stream(label)
            draws = {index: stream.fraction() for index in range(_DRAWS_OF_A_FAULT)}
            edits = edits.with_edit(f"{site}/{int(number) - visits[site]}", Edit(None, draws))
        if search.attempt(edits):
            return


def _remove_runs(search: _Search) -> None:
    """Remove whole clients, and then ever smaller groups of runs, with at most half of the budget left."""
    edits, last_run = search.best.edits.calm(["run/*"]), (search.runs + search.budget) // 2

    def remove(group: list[str]) -> bool:
        runs, kept = runs_of(search.best), edits
        for label in runs:
            kept = kept if label in group else kept.with_edit(label, Edit(None))
        return search.runs < last_run and not set(group).isdisjoint(runs) and search.attempt(kept)

    for client in dict.fromkeys(label.split("/")[1] for label in runs_of(search.best)):
        remove([label for label in runs_of(search.best) if label.split("/")[1] == client])
    size = len(runs_of(search.best)) // 2
    while size >= 1:
        runs = runs_of(search.best)
        removed = [remove(runs[start : start + size]) for start in range(0, len(runs), size)]
        size = size // 2 or any(removed)  # Single runs are tried again while that removes some.


def _begin_earlier(search: _Search) -> None:
    """Take away the pauses before the runs that are left out: all, or those before the first that is left."""
    labels, runs = search.best.labels, runs_of(search.best)
    for end in (*runs[-1:], *runs[:1]):
        idle = [
            label for label in labels[: labels.index(end)] if label.startswith("run/") and label not in runs
        ]
        if search.attempt(search.best.edits.calm(label.replace("run/", "pause/", 1) for label in idle)):
            return


def _pin_aimed_faults(search: _Search) -> None:
    """Let the aimed faults that happened happen for sure, and no others, however the timing changes."""
    edits = search.best.edits
    aimed = [label for label in _labels_of_faults(search.best) if label.startswith("aim/")]
    for label in aimed:
        edits = edits.with_edit(label, edits.find(label) or Edit(None, {0: 0.0}))
    if any(label.startswith("aim/") for label in search.best.labels):
        search.attempt(edits.calm(["aim/*"]))


def _remove_faults(search: _Search) -> None:
    """Remove ever smaller groups of faults, until no single one can go."""
    size = len(search.best.fired)
    while size >= 1 and not search.exhausted:
        labels = _labels_of_faults(search.best)
        groups = [labels[start : start + size] for start in range(0, len(labels), size)]
        removed = [search.attempt(search.best.edits.calm(group)) for group in groups]
        if not any(removed) or size > len(search.best.fired):
            size = min(size, max(1, len(search.best.fired))) // 2 if size > 1 else 0


def _calm_noise(search: _Search) -> None:
    """Make the streams of noise calm: all at once, or by kind, or one by one."""
    if search.attempt(search.best.edits.calm(_NOISE)):
        return
    for kind in _NOISE:
        labels = [label for label in search.best.labels if label.startswith(kind.removesuffix("*"))]
        if labels and not search.attempt(search.best.edits.calm([kind])) and len(labels) > 1:
            for label in labels:
                search.attempt(search.best.edits.calm([label]))


def _remove_faults_with_noise(search: _Search) -> None:
    """Remove single faults, alone or with the noise of all links or of everything, until none can go."""
    removed = True
    while removed:
        removed = any(
            search.attempt(search.best.edits.calm([label, *noise]))
            for label in _labels_of_faults(search.best)
            for noise in ((), ("link/*",), _NOISE)
        )


def _calm_draws(search: _Search) -> None:
    """Make single draws of the faults calm: the first, the shortest. Draw 0 is the fault itself."""
    for label in _labels_of_faults(search.best):
        for index in range(1, _DRAWS_OF_A_FAULT):
            edit = search.best.edits.find(label) or Edit(None)
            if edit.calm_from == 0 or edit.values.get(index, 0.0) is None:
                continue
            values = {**edit.values, index: None}
            search.attempt(search.best.edits.with_edit(label, Edit(edit.calm_from, values)))
