"""Checks determinism: two runs of each seed, in different interpreters, must be identical.

    for divergence in audit(Target("scenarios.py:main"), range(100), jobs=2):
        print(divergence)

A universe repeats only if all that the program sees is simulated. A clock that a default argument has
captured, an identifier made of an address, or a library with entropy of its own makes two runs differ.
`Divergence` says where.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from ..trace import TraceEvent
from .fork_server import Target, explore_pinned, run_pinned
from .universe import Result, UniverseRequest, UniverseSettings

_RECORD = 1_000_000


@dataclass(frozen=True, slots=True)
class Divergence:
    """Two runs of one seed that differ, with their first differing events if the traces show them."""

    seed: int
    first: Result
    second: Result
    events: tuple[TraceEvent | None, TraceEvent | None] = (None, None)
    """The first events that differ: None past the end of the shorter run, or if only contents differ."""

    def __str__(self) -> str:
        head = f"seed {self.seed} differs between two runs: {self.first.digest} and {self.second.digest}"
        if self.events == (None, None):
            return f"{head}; the same events, with other contents or between other steps"
        return f"{head}\n  first:  {_line(self.events[0])}\n  second: {_line(self.events[1])}"


def _line(event: TraceEvent | None) -> str:
    if event is None:
        return "is over"
    return f"at {event.time_s:.6f} s, {event.host}: {event.kind} {event.detail}"


def audit(
    target: Target, seeds: Iterable[int], settings: UniverseSettings | None = None, *, jobs: int = 1
) -> Iterator[Divergence]:
    """Run every seed twice, and yield those whose runs differ."""
    requests = [UniverseRequest(seed=seed) for seed in seeds]
    runs = []
    for _ in range(2):
        results = explore_pinned(target, requests, settings, jobs=jobs)
        runs.append({result.seed: result for result in results})
    for request in requests:
        first, second = (run[request.seed] for run in runs)
        if first.digest != second.digest or first.verdict is not second.verdict:
            yield _explain(target, request.seed, settings)


def _explain(target: Target, seed: int, settings: UniverseSettings | None) -> Divergence:
    """Run a seed twice more with its events recorded, and find the first difference."""
    request = UniverseRequest(seed=seed, record=_RECORD)
    first = run_pinned(target, request, settings)
    second = run_pinned(target, request, settings)
    for pair in zip((*first.record, None), (*second.record, None), strict=False):
        if pair[0] != pair[1]:
            return Divergence(seed, first, second, pair)
    return Divergence(seed, first, second)
