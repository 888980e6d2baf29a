"""The program `courier`, on a Coterie that lacks one safeguard of topics."""

from typing import Any, NamedTuple

from safeguards import switch_off

from coterie.testing.simulation.program import Trial
from coterie.testing.simulation.program.scenario import scenario


class Mutant(NamedTuple):
    anomaly: str
    """What the simulator must report."""
    faults: tuple[str, ...]


MUTANTS = {
    "events: reading what the last owner has done": Mutant("repeated-effect", ("crash",)),
    "events: fence": Mutant("zombie", ("pause", "partition")),
}


def mutated(safeguard: str) -> Any:
    """Return the scenario of `coterie sim`, without a safeguard."""
    switch_off(safeguard)
    return scenario(
        Trial(app="courier:app", checks="lab.judges", faults=MUTANTS[safeguard].faults, duration_s=30)
    )
