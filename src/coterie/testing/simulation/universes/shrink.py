"""Shrinks a failing universe to one with fewer faults and less work that breaks the same promise.

Each step edits the tape, and keeps the edit if the universe still breaks the same promise. To *calm* a draw
or a stream is to replace its random choices with the least disruptive ones: no fault, no loss, the shortest
latency. *Noise* is the randomness that is not a fault, such as link latency and scheduling.

The search first removes faults, by delta debugging (Zeller and Hildebrandt, 2002), and then workload runs.
Next it calms whole streams of noise, and then single draws of the remaining faults. Finally it removes faults
together with the noise, because a fault may matter only by shifting the links' later draws.

The universes of an app expose their workload through these streams:

    second/<n>            calm: the workload and the faults end after n seconds
    run/<client>/<n>      calm: the client skips that run
    pause/<client>/<n>    seeds the run and the pause before it; calm: there is no pause
    workload              changes all those seeds
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from ..tape import Edit, Edits, Tape
from .universe import Result, UniverseRequest, Verdict

Runner = Callable[[UniverseRequest], Result]
OnRun = Callable[[int, Result], object]

_DRAWS_OF_A_FAULT = 8
"""How many of each fault's random draws shrinking tries to simplify. No fault has more that matter."""

_RUNS_FOR_ANOTHER_WORKLOAD = 25
"""One in this many runs of the budget is spent on trying a different workload without any faults."""

_NOISE = ("link/*", "dns/*", "disk/*", "schedule", "collide/*")
"""The random streams that only vary timing and ordering, such as link latency and task scheduling."""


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
        """Run the universe with `edits`.

        If it breaks the same promise, keep it as the best and return True.
        """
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
    """Return the labels of the workload runs that started, in order."""
    labels = (label for label in result.labels if label.startswith("run/"))
    return [label for label in labels if result.edits.find(label) != Edit()]


def _remove_all_faults(search: _Search) -> None:
    """Try the universe without any fault.

    Faults shift the timing of everything after them, so a race may then need a different workload to appear.
    """
    if search.best.fired and "workload" in search.best.labels:
        calm = search.best.edits.calm([*_labels_of_faults(search.best), "fault*", "aim/*"])
        count = search.budget // _RUNS_FOR_ANOTHER_WORKLOAD
        others = (calm.with_edit("workload", Edit(None, {0: number / count})) for number in range(count))
        for edits in (calm, *others):
            if search.attempt(edits):
                return


def _shorten(search: _Search, *, halving: bool = True) -> None:
    """End the workload at the time of the failure or, with `halving`, as early as bisection allows."""
    low = 0
    high = sum(label.startswith("second/") for label in search.best.labels)
    if high and not halving:
        search.attempt(search.best.edits.calm([f"second/{high}"]))
    while halving and low + 1 < high:
        middle = (low + high) // 2
        if search.attempt(search.best.edits.calm([f"second/{middle}"])):
            high = middle
        else:
            low = middle


def _remove_first_runs(search: _Search) -> None:
    """Remove all but a few of the workload runs before the first aimed fault.

    An aimed fault has the label `aim/<site>/<n>`, and hits the n-th visit to its site. Removing runs removes
    visits, so the fault must be renumbered.
    """
    best = search.best
    runs = runs_of(search.best)
    aimed = [label for label in _labels_of_faults(best) if label.startswith("aim/")]
    if not aimed:
        return
    before = [label for label in best.labels[: best.labels.index(aimed[0])] if label in runs]
    for kept in (1, 2, 3, 4, 6, 9, 14):
        if kept >= len(before):
            return
        gone = best.labels[: best.labels.index(before[-kept])]
        visits = Counter(label.rpartition("/")[0] for label in gone)
        edits = best.edits.calm([*before[:-kept], *aimed])
        for label in aimed:
            site, _, number = label.rpartition("/")
            stream = Tape(best.seed, best.edits)._stream(label)
            draws = {index: stream.fraction() for index in range(_DRAWS_OF_A_FAULT)}
            edits = edits.with_edit(f"{site}/{int(number) - visits[site]}", Edit(None, draws))
        if search.attempt(edits):
            return


def _remove_runs(search: _Search) -> None:
    """Remove whole clients, then ever smaller groups of runs, using at most half of the remaining budget."""
    edits = search.best.edits.calm(["run/*"])
    last_run = (search.runs + search.budget) // 2

    def remove(group: list[str]) -> bool:
        runs = runs_of(search.best)
        kept = edits
        for label in runs:
            if label not in group:
                kept = kept.with_edit(label, Edit(None))
        if search.runs >= last_run or set(group).isdisjoint(runs):
            return False
        return search.attempt(kept)

    for client in dict.fromkeys(label.split("/")[1] for label in runs_of(search.best)):
        remove([label for label in runs_of(search.best) if label.split("/")[1] == client])
    size = len(runs_of(search.best)) // 2
    while size >= 1:
        runs = runs_of(search.best)
        removed = [remove(runs[start : start + size]) for start in range(0, len(runs), size)]
        if size > 1 or not any(removed):  # Keep trying single runs as long as that removes any.
            size //= 2


def _begin_earlier(search: _Search) -> None:
    """Remove the pauses before skipped runs: all of them, or else those before the first remaining run."""
    labels = search.best.labels
    runs = runs_of(search.best)
    for end in (*runs[-1:], *runs[:1]):
        idle = [
            label for label in labels[: labels.index(end)] if label.startswith("run/") and label not in runs
        ]
        if search.attempt(search.best.edits.calm(label.replace("run/", "pause/", 1) for label in idle)):
            return


def _pin_aimed_faults(search: _Search) -> None:
    """Force the aimed faults that fired to fire again, and disable all others, however the timing changes."""
    edits = search.best.edits
    aimed = [label for label in _labels_of_faults(search.best) if label.startswith("aim/")]
    for label in aimed:
        edits = edits.with_edit(label, edits.find(label) or Edit(None, {0: 0.0}))
    if any(label.startswith("aim/") for label in search.best.labels):
        search.attempt(edits.calm(["aim/*"]))


def _remove_faults(search: _Search) -> None:
    """Remove ever smaller groups of faults, until no single fault can be removed."""
    size = len(search.best.fired)
    while size >= 1 and not search.exhausted:
        labels = _labels_of_faults(search.best)
        groups = [labels[start : start + size] for start in range(0, len(labels), size)]
        removed = [search.attempt(search.best.edits.calm(group)) for group in groups]
        if not any(removed) or size > len(search.best.fired):
            size = min(size, len(search.best.fired)) // 2


def _calm_noise(search: _Search) -> None:
    """Remove random timing variation: all of it, or else kind by kind, or else stream by stream."""
    if search.attempt(search.best.edits.calm(_NOISE)):
        return
    for kind in _NOISE:
        labels = [label for label in search.best.labels if label.startswith(kind.removesuffix("*"))]
        if labels and not search.attempt(search.best.edits.calm([kind])) and len(labels) > 1:
            for label in labels:
                search.attempt(search.best.edits.calm([label]))


def _remove_faults_with_noise(search: _Search) -> None:
    """Remove single faults, alone or together with random timing variation, until none can be removed."""
    removed = True
    while removed:
        removed = any(
            search.attempt(search.best.edits.calm([label, *noise]))
            for label in _labels_of_faults(search.best)
            for noise in ((), ("link/*",), _NOISE)
        )


def _calm_draws(search: _Search) -> None:
    """Replace single random draws of each fault with the first choice or the shortest duration.

    Draw 0 is skipped, because it decides whether the fault happens at all.
    """
    for label in _labels_of_faults(search.best):
        for index in range(1, _DRAWS_OF_A_FAULT):
            edit = search.best.edits.find(label) or Edit(None)
            if edit.calm_from == 0 or edit.values.get(index, 0.0) is None:
                continue
            values = {**edit.values, index: None}
            search.attempt(search.best.edits.with_edit(label, Edit(edit.calm_from, values)))
