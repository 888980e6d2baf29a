"""Services that call each other in a circle. Actors may: each key is an object of its own."""

from __future__ import annotations

from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from ..findings import DesignFinding
from ..program import Place, ReviewedProgram

__all__ = ["circles"]


def circles(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield a finding for each call that has to go before no circle is left."""
    calls: dict[str, dict[str, Place]] = {}
    for part, use, callee in program.calls("method"):
        if callee.runs == "here" and part.service != callee.method.service:
            calls.setdefault(part.service, {}).setdefault(callee.method.service, use.place)
    while circle := _circle(calls):
        places = {pair: calls[pair[0]][pair[1]] for pair in pairwise(circle)}
        caller, called = max(places, key=places.__getitem__)
        yield DesignFinding(
            "circle",
            calls[caller].pop(called),
            f"services call each other in a circle, so none can be deployed alone: {' -> '.join(circle)}",
            f"let {caller} publish an event that {called} subscribes to, or merge the services",
            tuple(places.values()),
        )


def _circle(calls: dict[str, dict[str, Place]]) -> list[str]:
    try:
        TopologicalSorter(calls).prepare()
    except CycleError as error:
        return list(reversed(error.args[1]))
    return []
