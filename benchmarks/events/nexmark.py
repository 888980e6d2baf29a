"""Six queries of Nexmark over a backlog on SQLite, next to a plain loop.

    python -m benchmarks.events.nexmark [--quick] [--json]

COTERIE_BENCH_NEXMARK chooses queries, separated by commas: 1, 3, 5, 7, 8, 11.

Both candidates read their events from SQLite and write their results there, synced. The results must equal
those of the plain loop. That keeps its state in memory, and Coterie commits it with the results.
"""

import asyncio
import gc
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from .._harness import Row, Sample, compare, loop_factory, main, take_turns
from ._nexmark_events import QUERIES, Event, generate
from ._nexmark_floor import raw
from ._nexmark_queries import measure

TITLE = "Nexmark: events for each CPU-second, with effects once"

type Candidate = Callable[[int, Sequence[Event], Mapping[str, tuple[int, int]], Path], float]
"""Runs a query in an empty folder, checks its results, and returns its CPU time."""


def coterie(
    query: int, events: Sequence[Event], expected: Mapping[str, tuple[int, int]], folder: Path
) -> float:
    """Run a query on one node."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(measure(query, events, expected, folder))


def speed(query: int, candidates: Mapping[str, Candidate], *, quick: bool) -> list[Row]:
    """Measure all candidates with the same events."""
    title, kinds, results = QUERIES[query]
    events = generate(kinds, 5000 if quick else 50_000)
    expected = dict(results(events))
    gc.freeze()  # Otherwise a candidate would pay for collections that visit all these events.

    def sample(candidate: Candidate) -> Sample:
        with TemporaryDirectory() as folder:
            return Sample(len(events) / candidate(query, events, expected, Path(folder)))

    turns = {name: partial(sample, candidate) for name, candidate in candidates.items()}
    samples = take_turns(turns, rounds=1 if quick else 3, warm_up=0)
    gc.unfreeze()
    return compare(f"{query}: {title}", samples, unit="/CPU s")


def run(quick: bool = False) -> list[Row]:
    """Measure the chosen queries."""
    known = [*map(str, QUERIES)]
    chosen = os.environ.get("COTERIE_BENCH_NEXMARK", ",".join(known)).split(",")
    if unknown := [name for name in chosen if name not in known]:
        raise SystemExit(f"COTERIE_BENCH_NEXMARK: there is no {unknown[0]!r}; choose from {', '.join(known)}")
    candidates: dict[str, Candidate] = {"coterie": coterie, "raw": raw}
    return [row for name in chosen for row in speed(int(name), candidates, quick=quick)]


if __name__ == "__main__":
    main(TITLE, run)
