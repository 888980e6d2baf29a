"""Refuses to start a node whose types contradict the data on its disk, or the nodes that are running.

A node that starts alone on an empty disk cannot be checked. `Roster.shares` keeps its data apart later.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import reduce
from typing import Any

from ...errors import InvalidConfiguration, Unavailable
from ...ports.codec import ENCODER, record_decoder
from ..crdt.shapes import Shape, mismatch, shape_of, with_fields_of
from .roster import IN_CAUSAL_LOG, Replica, Roster
from .spec import MapSpec
from .storage import Storage

__all__ = ["check_layout", "check_stored", "check_types", "incompatible"]

_KEY = "shapes"
_read = record_decoder(dict[str, Shape], "the types of a replica")


def incompatible(name: str, other: str, reason: str) -> InvalidConfiguration:
    """Return the error for a map whose type differs from that of a node or a directory."""
    return InvalidConfiguration(
        f"the type of the map {name!r} is incompatible with that of {other}: {reason}",
        hint="restore the type; to change it, declare a map or field with a new name and copy the values",
    )


def check_layout(maps: Mapping[str, MapSpec[Any]], other: Replica, where: str) -> None:
    """Raise `InvalidConfiguration` if a node declared a map with another consistency or partitioning."""
    for name, each in maps.items():
        ours, theirs = _layout(each.layout), _layout(other.maps.get(name, each.layout))
        if ours != theirs:
            raise InvalidConfiguration(
                f"the map {name!r} is declared as {ours}, but {where} has it as {theirs}",
                hint="restore the declaration; to change it, run `coterie maps backup` with the old program, "
                "stop all nodes, move their replicas away, and run `coterie data import` with the new one",
            )


def _layout(replicas: int) -> str:
    if replicas == IN_CAUSAL_LOG:
        return "causal"
    return "eventual with replicas=N" if replicas else "eventual on every node"


async def check_types(
    maps: Mapping[str, MapSpec[Any]], storage: Storage, roster: Roster, running: Iterable[Replica]
) -> dict[str, Shape]:
    """Record and return the shape of each map. Raises `InvalidConfiguration`."""
    stored, nodes, shapes = _stored(storage), list(running), {}
    for name, each in maps.items():
        used = name in stored and any(any(storage.log(log).table.items(f"{name}/")) for log in each.logs)
        shapes[name] = shape_of(each.kind)
        # One witness is enough, so that a node with the wrong type cannot keep the others from starting.
        witnesses = {f"the node {node.name}": node.shapes[name] for node in nodes if name in node.shapes}
        if used:
            known = [node.shapes[name] for node in roster.records.values() if name in node.shapes]
            peers = (shape for shape in known if not mismatch(stored[name], shape))
            data = reduce(with_fields_of, peers, stored[name])
            shapes[name] = with_fields_of(shapes[name], data)
            witnesses = {f"the data in {storage.directory}": data}
        reasons = {other: mismatch(shapes[name], shape) for other, shape in witnesses.items()}
        if reasons and all(reasons.values()):
            raise incompatible(name, *min(reasons.items()))
    with suppress(Unavailable):  # A node with a full disk still serves reads.
        await storage.put_meta(_KEY, ENCODER.encode(stored | shapes))
    return shapes


def check_stored(ours: Storage, theirs: Storage) -> None:
    """Raise `InvalidConfiguration` if two directories hold a map with incompatible types."""
    shapes = _stored(ours)
    for name, shape in _stored(theirs).items():
        if reason := mismatch(shapes.get(name, shape), shape):
            raise incompatible(name, "its data", reason)


def _stored(storage: Storage) -> dict[str, Shape]:
    return _read(storage.meta[_KEY]) if _KEY in storage.meta else {}
