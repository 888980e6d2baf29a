"""The program `courier`, on a Coterie that lacks one safeguard of topics."""

from __future__ import annotations

from typing import Any, NamedTuple

from mutation import mutate

from coterie.events.checkpoints import Checkpoint
from coterie.events.progress import Progress
from coterie.events.publishing import Publisher
from coterie.kernel.partitions.groups import Ownership
from coterie.testing.simulation.program import Trial
from coterie.testing.simulation.program.scenario import scenario


class Mutant(NamedTuple):
    anomaly: str
    """What the simulator must report."""
    faults: tuple[str, ...]
    function: Any
    old: str
    new: str


MUTANTS = {
    "the cursor passes open events": Mutant(
        "lost", ("scale", "kill"), Progress.cursor, "tuple(offsets)", "()"
    ),
    "publish hides errors": Mutant("lost", ("engine",), Publisher._append_all, "    raise\n", "    pass\n"),
    "keys do not queue": Mutant("wrong-order", (), Progress.add, "self._by_key", "False"),
    "a new owner ignores commits": Mutant(
        "repeated-effect", ("crash",), Checkpoint._handled, '"/" not in key[start:]', "False"
    ),
    "relayed duplicates count": Mutant(
        "repeated-effect", ("engine",), Progress._screen, "0 < number <= last", "False"
    ),
    "no fence": Mutant(
        "zombie",
        ("pause", "partition"),
        vars(Ownership)["checks"].fget,
        "(Check(self.key, self.version),)",
        "()",
    ),
}


def mutated(name: str) -> Any:
    """Return the scenario of `coterie sim`, with a mutant at work."""
    mutant = MUTANTS[name]
    mutate(mutant.function, mutant.old, mutant.new)
    return scenario(Trial(app="courier:app", faults=mutant.faults, duration_s=30))
