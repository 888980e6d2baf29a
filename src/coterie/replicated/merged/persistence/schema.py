"""Refuses to start a node whose declarations contradict the data in the engine."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from coterie._core.codec.hooks import ENCODER
from coterie._core.codec.records import record_decoder
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.prefixes import declarations_prefix, entries_prefix, wrong_map_kind_error
from coterie._core.ports.store import ABSENT
from coterie._core.storage.table import Table
from coterie.errors import Conflict, InvalidConfiguration

from ...crdt.shapes import Shape, mismatch, shape_of, with_fields_of
from ..spec import MapSpec


class _Declared(msgspec.Struct, frozen=True):
    consistency: str
    shape: Shape
    """The map's value type, including the fields of earlier versions, whose data is still stored."""


_read_declared = record_decoder(_Declared, "the declaration of a map")


def incompatible(name: str, other: str, reason: str) -> InvalidConfiguration:
    """Return the error for a map whose type differs from that of `other`."""
    return InvalidConfiguration(
        f"the type of the map {name!r} is incompatible with that of {other}: {reason}",
        hint="restore the type, or declare a map or field with a new name and copy the values",
    )


def check_against_disk(mapping: MapSpec[Any], remembered: bytes, directory: object) -> None:
    """Check a map against the declaration saved on disk, for a start without the engine.

    Raises `InvalidConfiguration` if they are incompatible, since peers could not read this node's writes.
    """
    theirs = _read_declared(remembered)
    _check_consistency(mapping.name, mapping.consistency, theirs)
    reason = mismatch(shape_of(mapping._kind), theirs.shape)
    if reason:
        raise incompatible(mapping.name, f"the data in {directory}", reason)


async def check_declaration(
    runtime: Runtime, mapping: MapSpec[Any], consistency: str, is_in_use: Callable[[], bool]
) -> bytes:
    """Store a map's consistency and type in the engine, and return the encoded declaration.

    Raises `InvalidConfiguration` if the declaration is incompatible with the map's existing data.
    """
    store = runtime.ports.store
    name = mapping.name
    table = Table(store, declarations_prefix(runtime.app.name), _Declared, "the declaration of a map")
    while True:
        row = await table.get(name)
        ours = _Declared(consistency, shape_of(mapping._kind))
        if row is None:
            if (await store.scan(entries_prefix(runtime.app.name, name), limit=1)).entries:
                raise wrong_map_kind_error(name, consistency, "strong")
        else:
            theirs = row.value
            _check_consistency(name, consistency, theirs)
            reason = mismatch(ours.shape, theirs.shape)
            if not reason:
                ours = _Declared(ours.consistency, with_fields_of(ours.shape, theirs.shape))
            elif is_in_use():
                raise incompatible(name, "its data", reason)
            if ours == theirs:
                return ENCODER.encode(ours)
        with suppress(Conflict):
            await store.commit(table.put(name, ours, expect=ABSENT if row is None else row.version))
            return ENCODER.encode(ours)


def _check_consistency(name: str, ours: str, theirs: _Declared) -> None:
    if theirs.consistency != ours:
        raise wrong_map_kind_error(name, ours, theirs.consistency)
