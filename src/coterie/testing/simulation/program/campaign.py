"""A campaign runs many simulations (universes) of one app, and sums up their results.

    campaign = Campaign(trial, path=sys.path, seeds=range(200), jobs=2)
    for progress in campaign.run(): ...
    if campaign.failing is not None:
        print(campaign.find(campaign.failing, budget=200).result.message)

A universe that fails is run a second time, which must give the same trace hash, and is then shrunk.
"""

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field

from ..tape import Edits
from ..universes.finding import ShrunkFailure, investigate, record
from ..universes.fork_server import ForkServer, Target, explore_pinned, run_pinned
from ..universes.universe import Result, UniverseRequest, UniverseSettings, Verdict
from .faults.aimed import FAULTS
from .trial import Trial

__all__ = ["Campaign", "CampaignProgress", "ShrunkFailure"]

_SCENARIO = "coterie.testing.simulation.program.scenario:scenario"
_FAILED = frozenset({Verdict.VIOLATED, Verdict.CRASHED})


@dataclass(slots=True)
class CampaignProgress:
    """The statistics of the simulations that a campaign has finished so far."""

    total: int
    done: int = 0
    verdicts: Counter[Verdict] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    """How often each class of faults fired."""
    operations: Counter[str] = field(default_factory=Counter)
    """Operations on maps, by their outcome."""
    calls: Counter[str] = field(default_factory=Counter)
    runs: Counter[str] = field(default_factory=Counter)
    """The number of completed workload runs, by client."""
    workflows: Counter[str] = field(default_factory=Counter)
    """The number of workflow runs, by final status."""
    merged: Counter[str] = field(default_factory=Counter)
    """The number of checks of eventual and causal maps, by kind of check."""
    events: int = 0
    """How many events the consumer groups have handled or dead-lettered."""
    messages: int = 0
    """How many messages the actors have handled."""
    undrained: Counter[str] = field(default_factory=Counter)
    """By consumer group, the number of simulations in which it could not be checked for lost events."""
    looks: int = 0
    """How many checks of the app's `always` and `eventually` conditions have passed."""
    not_judged: Counter[str] = field(default_factory=Counter)
    """By rate limit, the number of simulations in which clock skew prevented some of its checks."""
    time_s: float = 0.0
    """The virtual time of all universes together."""
    cpu_s: float = 0.0
    elapsed_s: float = 0.0
    undecided: list[Result] = field(default_factory=list)
    worked: set[str] = field(default_factory=set)
    """The names of the workloads that have succeeded at least once."""
    refused: dict[str, str] = field(default_factory=dict)
    """By workload, a `CoterieError` that ended one of its runs and that no injected fault explains."""
    parts: Counter[str] = field(default_factory=Counter)
    """For each method, step, handler and so on of the program, the number of simulations that ran it."""
    sometimes: Counter[str] = field(default_factory=Counter)
    """For each `@sim.sometimes` condition, the number of simulations in which it was true."""
    is_sealed: bool = True

    @property
    def rate(self) -> float:
        """Universes per second."""
        return self.done / self.elapsed_s if self.elapsed_s else 0.0

    def add(self, result: Result) -> None:
        """Add the result of one more universe."""
        self.done += 1
        self.is_sealed &= result.is_sealed
        self.verdicts[result.verdict] += 1
        self.faults.update(fired.kind for fired in result.fired)
        self.time_s += result.time_s
        self.cpu_s += result.cpu_s
        if result.verdict is Verdict.INCONCLUSIVE:
            self.undecided.append(result)
        if isinstance(result.value, dict):
            self.operations.update(result.value["operations"])
            self.calls.update(result.value["calls"])
            self.runs.update(result.value["runs"])
            self.workflows.update(result.value["workflows"])
            self.merged.update(result.value.get("merged", ()))
            self.looks += result.value["looks"]
            self.events += result.value.get("events", 0)
            self.messages += result.value.get("messages", 0)
            self.undrained.update(result.value.get("undrained", ()))
            self.not_judged.update(result.value.get("not_judged", ()))
            self.worked.update(result.value["worked"])
            self.refused.update(result.value["refused"])
            self.parts.update(result.value["parts"])
            self.sometimes.update(result.value["sometimes"])

    def never_fired(self, classes: Sequence[str] | None) -> list[str]:
        """Return the enabled fault classes that were never injected. None means that all are enabled."""
        if classes is None:
            classes = FAULTS
        return [name for name in classes if not self.faults[name]]

    def idle(self) -> list[str]:
        """Return the clients that never completed a run of their workload."""
        return sorted(name for name, runs in self.runs.items() if not runs)

    def never_ran(self) -> list[str]:
        """Return the parts of the program that no universe has reached."""
        return [part for part, count in self.parts.items() if not count]

    def doubts(self) -> list[str]:
        """Return the reasons why the campaign is inconclusive even if no simulation failed."""
        doubts = []
        if self.undecided:
            doubts.append(f"{len(self.undecided)} universes could not be checked")
        if self.runs and not self.worked:
            doubts.append("no run of a workload has ever succeeded")
        for name, error in self.refused.items():
            if name not in self.worked:
                doubts.append(f"{name!r} always raised {error}")
        for name, times in self.sometimes.items():
            if not times:
                doubts.append(f"{name!r} was never true")
        return doubts


class Campaign:
    """Simulates an app once for each of `seeds`, until a simulation fails."""

    def __init__(
        self,
        trial: Trial,
        *,
        path: Sequence[str],
        seeds: Sequence[int],
        jobs: int = 1,
        settings: UniverseSettings | None = None,
    ) -> None:
        self.target: Target = Target(_SCENARIO, (trial,), tuple(path))
        self.progress: CampaignProgress = CampaignProgress(len(seeds))
        self.failing: Result | None = None
        """The first universe that failed."""
        self._seeds = seeds
        self._jobs = jobs
        self._settings = settings or UniverseSettings(max_time_s=trial.duration_s + trial.settle_s + 7300.0)

    def run(self) -> Generator[CampaignProgress]:
        """Run simulations until one fails, yielding the progress after each. Close the generator to stop."""
        began = time.monotonic()
        requests = [UniverseRequest(seed=seed) for seed in self._seeds]
        results = explore_pinned(self.target, requests, self._settings, jobs=self._jobs)
        with contextlib.closing(results):
            for result in results:
                self.progress.elapsed_s = time.monotonic() - began
                self.progress.add(result)
                if result.verdict in _FAILED:
                    self.failing = result
                yield self.progress
                if self.failing is not None:
                    return

    def find(
        self, failing: Result, *, budget: int, on_run: Callable[[int, Result], object] | None = None
    ) -> ShrunkFailure:
        """Reproduce a failed simulation, and shrink it in at most `budget` runs. See `investigate`."""
        with ForkServer(self.target, self._settings) as server:
            return investigate(server.run, failing, budget=budget, on_run=on_run)

    def replay(self, seed: int, edits: Edits) -> ShrunkFailure:
        """Run one seed in two interpreters to check that it is deterministic, and record the second run."""
        first = run_pinned(self.target, UniverseRequest(seed=seed, edits=edits), self._settings)
        with ForkServer(self.target, self._settings) as server:
            result = record(server.run, first)
        return ShrunkFailure(first=first, result=result, runs=0, repeatable=first.digest == result.digest)
