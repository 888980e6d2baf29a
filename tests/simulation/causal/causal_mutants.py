"""The programs `wanderers` and `couriers`, on a Coterie that lacks one safeguard of merged maps."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

from mutation import mutate

from coterie.events.handling import Handler
from coterie.events.topic import Topic
from coterie.kernel.sessions.calls import SessionChannel
from coterie.state.crdt import merge
from coterie.state.merged.access import Access
from coterie.state.merged.causal import CausalAccess
from coterie.state.merged.frontier import Frontier
from coterie.state.merged.history import History
from coterie.state.merged.local import LocalReplica
from coterie.testing.history.checkers.causal import GUARANTEES
from coterie.testing.simulation.program import Trial
from coterie.testing.simulation.program.scenario import scenario

WANDERERS = Trial(app="wanderers:app", duration_s=1.5, intensity=40)
"""The settings of the 10,000 universes in docs/causal-maps.md, so the mutants show what that run can find."""
COURIERS = Trial(app="couriers:app", duration_s=6, intensity=12, faults=("partition", "kill", "latency"))


class Mutant(NamedTuple):
    anomalies: tuple[str, ...]
    """The simulator must report one of them."""
    function: Any
    old: str
    new: str
    trial: Trial = WANDERERS


ADVANCE = "session.advance(frontier.dots(), needed if reached else ())"
MUTANTS = {
    "replies carry no context": Mutant(
        ("read-your-writes",), SessionChannel._receive, "context is not None", "False"
    ),
    "reads are forgotten": Mutant(("monotonic-reads",), CausalAccess._run, ADVANCE, f"reads or {ADVANCE}"),
    "events carry no context": Mutant(GUARANTEES, Topic._stamped, "if seen else", "if False else", COURIERS),
    "handlers ignore the context": Mutant(GUARANTEES, Handler.enter, "start(*saved)", "start()", COURIERS),
    "nobody waits": Mutant(GUARANTEES, Frontier.has, "return not missing", "return True"),
    "writes do not wait": Mutant(
        GUARANTEES, CausalAccess._run, "if not reached:", "if reads and not reached:"
    ),
    "callers do not wait": Mutant(GUARANTEES, CausalAccess.host, "and required", "and False"),
    "late changes count as lost": Mutant(
        GUARANTEES, Frontier.search, "await self._find_lost(missing)", "missing"
    ),
    "changes are relayed out of order": Mutant(
        (*GUARANTEES, "lost", "resurrected", "diverged"),
        History._above,
        "heapq.merge(*runs)",
        "itertools.chain(*runs)",
    ),
    "a join keeps deleted entries": Mutant(("resurrected",), merge, "entry in held", "True"),
    "a join drops concurrent entries": Mutant(
        ("lost",), merge, "entry[2] > they_saw.get(entry[1], 0)", "False"
    ),
    "a write ignores its quorum": Mutant(("quorum",), LocalReplica.write, "quorum > 1", "False"),
    "a read ignores its quorum": Mutant(("quorum",), Access.read, "quorum == 1", "True"),
}


def mutated(name: str) -> Any:
    """Return the scenario of `coterie sim`, with a mutant at work."""
    mutant = MUTANTS[name]
    mutate(mutant.function, mutant.old, mutant.new)
    return scenario(replace(mutant.trial, settle_s=20))
