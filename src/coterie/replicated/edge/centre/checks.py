"""The centre's authorization and validation of an edge's requests and uploads. No I/O."""

from collections.abc import Mapping
from typing import Any

import msgspec

from coterie._core.codec import check_depth
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import current
from coterie.errors import CorruptData, InvalidConfiguration, PermissionDenied, ProtocolError, TooLarge

from ...crdt import CrdtEntries, Kind, paths
from ...merged.access.maps import MAX_KEY_BYTES
from ...merged.state.patches import Patch, Spans
from ..shared.protocol import MAX_UPDATE_ENTRIES

MAX_VALUE_BYTES = 8 * 1024 * 1024
"""The maximum size of a value after an upload, so that it fits into a message between centre nodes."""
_TYPES = {
    paths.ADD_WINS,
    paths.REMOVE_WINS,
    paths.FLAG,
    paths.REGISTER,
    paths.MULTI_VALUE,
    paths.COUNTER,
    paths.DEADLINE,
}
"""The CRDT type tags that an edge may upload. An entry of an unknown type could never be deleted."""


def served[T](maps: Mapping[str, T], name: str) -> T:
    """Return the map `name`, or raise `PermissionDenied`."""
    if name not in maps:
        hint = "add it to --edge-maps there, and declare it with the same consistency on both sides"
        raise PermissionDenied(f"the centre does not serve the map {name!r} to edges", hint=hint)
    return maps[name]


def admit(runtime: Runtime, action: str, target: str) -> None:
    """Raise `PermissionDenied` unless a rule allows `action` on `target`. The app itself needs no rule."""
    who = current().principal
    if not who:
        return
    reason = runtime.app.authorizer.admit(who, action, target)
    if reason:
        raise runtime.app.authorizer._denial(runtime.audit, who, action, target, reason)


def check_kind(name: str, ours: Mapping[str, str], theirs: Mapping[str, str]) -> None:
    """Raise `InvalidConfiguration` if the edge declares another mergeable type for a field."""
    for field in ours.keys() & theirs.keys():
        if ours[field].partition("[")[0] != theirs[field].partition("[")[0]:
            where = f"{name}.{field}".rstrip(".")
            raise InvalidConfiguration(
                f"{where} is {ours[field]} in the centre, but {theirs[field]:.80} on the edge",
                hint="run a version of the program that declares the same type",
            )


def check_upload(
    patches: list[Patch], spans: Spans, prefixes: tuple[str, ...], seen: Mapping[int, int]
) -> None:
    """Raise `ProtocolError` or `TooLarge` for an upload that no honest edge sends."""
    if sum(len(each.added) + len(each.removed) for each in patches) > 4 * MAX_UPDATE_ENTRIES:
        raise TooLarge(f"an upload has more than {4 * MAX_UPDATE_ENTRIES:,} entries")
    for writer, (after, last) in spans.items():
        if after > seen.get(writer, 0) or last <= after:
            raise ProtocolError("an upload has a gap in its writer's sequence numbers")
    if len({patch.key for patch in patches}) < len(patches):
        raise ProtocolError("duplicate key in an upload of an edge")
    for patch in patches:
        if not patch.key.startswith(prefixes):
            raise ProtocolError("an upload has a key that the edge does not subscribe to")
        own = set()
        for path, writer, number, _ in patch.added:
            after, last = spans.get(writer, (0, 0))
            if after < number <= last:
                own.add((path, writer, number))
        if len(own) < len(patch.added):
            raise ProtocolError("an upload has an entry that the edge has not written")


def check_value(kind: Kind[Any], key: str, patch: Patch, before: CrdtEntries) -> None:
    """Raise `CorruptData` unless every node can read and delete what a patch adds. Unknown fields pass."""
    if not 0 < len(key.encode()) <= MAX_KEY_BYTES:
        raise CorruptData(f"its key must have 1 to {MAX_KEY_BYTES:,} bytes")
    if not all(paths.head(entry[0])[-1:] in _TYPES for entry in patch.added):
        raise CorruptData("it contains an unknown type")
    if patch.added and len(patch.applied_to(before).encode()) > MAX_VALUE_BYTES:
        raise CorruptData(f"it has more than {MAX_VALUE_BYTES:,} bytes")
    kind.check(CrdtEntries.of(patch.added))
    for path, _, _, content in patch.added:
        head = paths.head(path)
        _check_depth(path[len(head) :])
        _check_depth(content[paths.STAMP_BYTES :] if head.endswith(paths.REGISTER) else content)


def _check_depth(encoded: bytes) -> None:
    """Raise `CorruptData` if a value is nested so deeply that decoding might overflow a deeper stack."""
    try:
        check_depth(encoded)
    except msgspec.DecodeError, RecursionError:
        raise CorruptData("it is nested too deeply") from None
