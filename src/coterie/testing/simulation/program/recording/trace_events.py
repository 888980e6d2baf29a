"""Copies the recorded operations into the simulation's trace, from which diagrams are drawn."""

from collections.abc import Iterable

from ...world import World
from .entries import RecordedOperation
from .history import SimulationHistory


def add_to_trace(world: World, history: SimulationHistory, more: Iterable[RecordedOperation]) -> None:
    """Add an `operation` or `call` event to the trace for each entry of the history and of `more`."""
    witness = {interval.start for interval in history.witness}
    for noted in (*history.operations, *history.other(), *more):
        _write(world, noted, "operation", witness)
    for call in history.calls:
        ran = [(each.host, each.start_ns / 1e9, _end_s(each), each.outcome) for each in call.handled]
        _write(world, call, "call", witness, target=call.target, handled=ran, quiet=call.quiet)


def _end_s(noted: RecordedOperation) -> float | None:
    return None if noted.end_ns is None else noted.end_ns / 1e9


def _write(world: World, noted: RecordedOperation, kind: str, witness: set[int], **detail: object) -> None:
    world.trace.note(
        noted.start_ns / 1e9,
        noted.host,
        kind,
        f=noted.f,
        key=noted.key,
        argument=noted.argument,
        result=noted.result,
        outcome=noted.outcome,
        error=noted.error,
        end_s=_end_s(noted),
        witness=noted.start in witness,
        **detail,
    )
