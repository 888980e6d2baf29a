"""The programs `wanderers` and `couriers`, on a Coterie that lacks one safeguard of merged maps."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

from safeguards import switch_off

from coterie.testing.history.checkers.causal import GUARANTEES
from coterie.testing.simulation.program import Trial
from coterie.testing.simulation.program.scenario import scenario

WANDERERS = Trial(app="wanderers:app", duration_s=1.5, intensity=40)
"""The settings of the 10,000 universes in docs/causal-maps.md, so the mutants show what that run can find."""
COURIERS = Trial(app="couriers:app", duration_s=6, intensity=12, faults=("partition", "kill", "latency"))


class Mutant(NamedTuple):
    anomalies: tuple[str, ...]
    """The simulator must report one of them."""
    trial: Trial = WANDERERS


MUTANTS = {
    "replies carry the session": Mutant(("read-your-writes",)),
    "sessions remember reads": Mutant(("monotonic-reads",)),
    "events carry the session": Mutant(GUARANTEES, COURIERS),
    "handlers continue the session": Mutant(GUARANTEES, COURIERS),
    "sessions wait": Mutant(GUARANTEES),
    "writes of sessions wait": Mutant(GUARANTEES),
    "sessions of callers wait": Mutant(GUARANTEES),
    "a session waits a minute for lost changes": Mutant(GUARANTEES),
    "a change removes what it replaces": Mutant(("resurrected",)),
    "a change keeps concurrent entries": Mutant(("lost",)),
    "a durable update reads first": Mutant(("fresh",)),
}


def mutated(safeguard: str) -> Any:
    """Return the scenario of `coterie sim`, with a safeguard switched off."""
    switch_off(safeguard)
    return scenario(replace(MUTANTS[safeguard].trial, settle_s=20))
