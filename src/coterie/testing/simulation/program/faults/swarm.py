"""Picks random settings for each simulation: its length, lease, fault classes and timing of clients.

No single setting finds all bugs: a race needs few faults, and a recovery bug needs many. So each simulation
draws its own settings (swarm testing, Groce et al., 2012).
"""

import math
from dataclasses import replace

from coterie._core.kernel.settings.config import DEFAULT_LEASE_S
from coterie._core.node import App

from ....declarations import SimulationDeclarations
from ...tape import Tape
from ...world import swarm
from ..trial import Trial
from .aimed import AIMED

_RUNS = (32, 32, 32, 32, 32, 40, 40, 48, 48, 64, 80, math.inf)
"""The possible simulation lengths, in workload runs. Most are short, so that more settings get tried."""
_SHORTEST_S = 8.0
_INTENSITIES = (2, 3, 5, 10)
_DEFAULT_LEASE_CHANCE = 0.3
"""The other simulations have a short lease, because more bugs show when leases expire."""


def with_length(trial: Trial, app: App, tape: Tape) -> Trial:
    """Return `trial` with a random `duration_s` for one simulation, unless the user has fixed it."""
    if not trial.is_length_drawn:
        return trial
    runs_per_s = sum(
        each.clients / max(each.pause_s, 0.01) for each in app.state(SimulationDeclarations).workloads
    )
    length_s = tape._stream("swarm/length").choose(_RUNS) / runs_per_s
    return replace(trial, duration_s=min(max(length_s, _SHORTEST_S), trial.duration_s))


def with_lease(trial: Trial, tape: Tape) -> Trial:
    """Return `trial` with the default lease in some simulations. Work then needs longer to settle."""
    if not tape._stream("swarm/lease").chance(_DEFAULT_LEASE_CHANCE):
        return trial
    return replace(trial, lease_s=DEFAULT_LEASE_S, settle_s=trial.settle_s + 2 * DEFAULT_LEASE_S)


def faults_of(trial: Trial, tape: Tape) -> tuple[tuple[str, ...], int]:
    """Return the fault classes of one simulation, and the factor by which its fault rate is multiplied."""
    if trial.faults is not None:
        return trial.faults, trial.intensity
    stream = tape._stream("swarm/sort")
    aims, storms = stream.choose(((True, False), (True, False), (True, True), (True, True), (False, True)))
    faults = tuple(swarm(tape)) if storms else ()
    if aims:
        faults += (AIMED,)
    return faults, max(trial.intensity, stream.choose(_INTENSITIES))


class ClientRhythm:
    """In most simulations, aligns the starts of workload runs to a common period, to provoke races."""

    def __init__(self, tape: Tape) -> None:
        stream = tape._stream("collide/beat")
        self._pauses = stream.choose((0.0, 0.5, 1.0, 2.0))
        """The approximate period between aligned starts, in mean client pauses. 0 disables alignment."""
        self._scatter_s = stream.choose((0.0, 0.001, 0.005, 0.03))

    def pause_s(self, now_s: float, mean_s: float, chance: float, *, is_first: bool) -> float:
        """Return how long a client waits before a run. `chance` is a draw from 0 to 1."""
        pause_s = chance * mean_s * (1 if is_first else 2)
        if not self._pauses or not mean_s:
            return pause_s
        if is_first:  # All clients start together, to provoke races in lazy initialization.
            pause_s = 0.0
            mean_s = mean_s / 4
        # Powers of two, so that the beats of slow clients are beats of quick ones too.
        beat_s = 2.0 ** round(math.log2(self._pauses * mean_s))
        beat = max(round((now_s + pause_s) / beat_s), math.floor(now_s / beat_s) + 1)
        return beat * beat_s - now_s + chance * min(self._scatter_s, beat_s / 4)
