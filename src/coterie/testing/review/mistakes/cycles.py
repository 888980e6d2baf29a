"""Finds cycles of calls between services. Actors are exempt, because each key is a separate object."""

from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from ..findings import DesignFinding
from ..program import Place, ReviewedProgram


def call_cycles(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield a finding for each call that must be removed to break all cycles between services."""
    calls: dict[str, dict[str, Place]] = {}
    for part, use, callee in program.calls("method"):
        if callee.runs == "here" and part.service != callee.method.service:
            calls.setdefault(part.service, {}).setdefault(callee.method.service, use.place)
    while cycle := _find_cycle(calls):
        places = {pair: calls[pair[0]][pair[1]] for pair in pairwise(cycle)}
        caller, called = max(places, key=places.__getitem__)
        yield DesignFinding(
            "circle",
            calls[caller].pop(called),
            f"services call each other in a cycle, so none can be deployed alone: {' -> '.join(cycle)}",
            f"let {caller} publish an event that {called} subscribes to, or merge the services",
            tuple(places.values()),
        )


def _find_cycle(calls: dict[str, dict[str, Place]]) -> list[str]:
    try:
        TopologicalSorter(calls).prepare()
    except CycleError as error:
        return list(reversed(error.args[1]))
    return []
