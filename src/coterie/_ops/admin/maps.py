"""Admin operations on maps: list them, page through their entries, and change an entry."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Annotated, Any

import msgspec

from coterie._core.codec import codec_for, type_name
from coterie._core.errors import Conflict, CorruptData, InvalidArgument
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps import StrongMap
from coterie._core.maps.binding import binding_of
from coterie._core.maps.kinds import Map, maps_of
from coterie._core.ports.store import Entry

from .edits import with_old_types
from .masking import refuse_mask
from .registry import Cli, Columns, action, find_declared, query
from .values import InvalidField, Json, Limit, Undecodable, json_of, shown, undecodable_entry


class MapSummary(msgspec.Struct, frozen=True):
    """A map that the app declares."""

    name: str
    type: str
    consistency: str


class MapEntry(msgspec.Struct, frozen=True):
    """A map entry. `value` is JSON, or None if it is `undecodable` or too large: see `values.shown`."""

    key: str
    value: str | None
    version: int
    undecodable: Undecodable | None = None


class MapPage(msgspec.Struct, frozen=True):
    """One page of a map, in the order of the keys."""

    entries: list[MapEntry]
    more: bool


def find_any_map(runtime: Runtime, name: str) -> Map:
    """Return the map called `name`, or raise `InvalidArgument`."""
    return find_declared("map", name, maps_of(runtime.app))


def find_map(runtime: Runtime, name: str) -> StrongMap[Any]:
    """Return the strong map called `name`, or raise `InvalidArgument`."""
    found = find_any_map(runtime, name)
    if not isinstance(found, StrongMap):
        raise InvalidArgument(
            f"this command requires a strong map, but {name} is {found._description}",
            hint="only strong maps have versions and expiry",
        )
    return found


@query(
    "maps list",
    table=Columns("name consistency type", empty="The app declares no maps."),
    json="maps",
)
async def maps(runtime: Runtime) -> list[MapSummary]:
    """List the maps that TARGET declares.

    Examples:
        coterie maps list examples/shop.py
    """
    return [
        MapSummary(name, type_name(each.type), each._description)
        for name, each in sorted(maps_of(runtime.app).items())
    ]


@query("maps scan", data=True)
async def scan_map(
    runtime: Runtime,
    name: str,
    *,
    prefix: str = "",
    after: str = "",
    limit: Limit = 100,
) -> MapPage:
    """Return the entries whose keys start with `prefix` and come after the key `after`."""
    found = find_map(runtime, name)
    entries = list[MapEntry]()
    binding = binding_of(found)
    start = binding.locate_prefix(prefix)
    last = after and binding.prefix + after
    more = True
    while more and len(entries) <= limit:  # A page may be cut short, or hold expired entries.
        page = await binding.store.scan(start, after=last, limit=limit + 1)
        for entry in await binding.all_unexpired(page.entries):
            entries.append(_row(runtime, found, entry.key.removeprefix(binding.prefix), entry))
        if more := page.more:
            last = page.entries[-1].key
    return MapPage(entries[:limit], len(entries) > limit)


def _row(runtime: Runtime, found: StrongMap[Any], key: str, entry: Entry) -> MapEntry:
    try:
        value = found._decode(entry)
    except CorruptData as error:
        return MapEntry(key, None, entry.version, undecodable_entry(runtime, found._codec, entry, error))
    return MapEntry(key, shown(runtime, json_of(found._codec, value)), entry.version)


@action(
    "maps put",
    title="Change {name}[{key!r}]?",
    consequence="All nodes see the new value at once. The old value is not kept.",
    done="Saved as version {result}.",
    json=lambda given: {"key": given.key, "version": given.result},
)
async def put_entry(
    runtime: Runtime,
    name: str,
    key: str,
    value: Json,
    *,
    expect: Annotated[int, msgspec.Meta(ge=0)] | None = None,
    ttl_s: Annotated[float | None, Cli("--ttl")] = None,
) -> int:
    """Write VALUE (JSON; `-` reads it from standard input) under KEY in the map NAME, print its version.

    Options:
        --expect: Edit the entry only if it is at this version, and keep its expiry; 0: absent.
        --ttl SECONDS: Delete the entry after this time.

    Examples:
        coterie maps put examples/shop.py stock tea 10
        coterie maps put examples/shop.py stock tea 9 --expect 41    # only if it is at version 41
        coterie maps put examples/shop.py stock new 1 --expect 0     # only if it is absent
    """
    found = find_any_map(runtime, name) if expect is None and ttl_s is None else find_map(runtime, name)
    refuse_mask(value)
    try:
        new = codec_for(found.type).decode_json(value)
    except InvalidArgument as error:
        raise InvalidField(f"{name}: {error.message}", field="value", reason=str(error.__cause__)) from error
    if not isinstance(found, StrongMap):
        await found.put(key, new)
        return 0
    with suppress(CorruptData):  # The edit may be what repairs the entry.
        if expect and (old := await found.get_item(key)) is not None:
            new = with_old_types(old.value, new)
    keeps_expiry = expect and ttl_s is None
    with _expecting(name, key, expect):
        version = await found.put(key, new, expect=expect, ttl_s="keep" if keeps_expiry else ttl_s)
    await _run_after_edit_hook(runtime, name, key)
    return version


@contextmanager
def _expecting(name: str, key: str, expect: int | None) -> Iterator[None]:
    """Word the conflict with an expected version for an operator."""
    try:
        yield
    except Conflict as error:
        if expect is None:
            raise
        state = f"has changed since version {expect}" if expect else "already exists"
        raise Conflict(
            f"the entry {name}[{key!r}] {state}", hint="look at its value before you try again"
        ) from error


@action(
    "maps delete",
    title="Delete {name}[{key!r}]?",
    consequence="This cannot be undone.",
    done="Deleted.",
    json=lambda given: {"key": given.key, "absent": True},
)
async def delete_entry(
    runtime: Runtime,
    name: str,
    key: str,
    *,
    expect: Annotated[int, msgspec.Meta(ge=1)] | None = None,
) -> None:
    """Remove KEY from the map NAME, if it is there.

    Options:
        --expect: Delete only if the entry is at this version.

    Examples:
        coterie maps delete examples/shop.py stock tea
    """
    found = find_any_map(runtime, name)
    if not isinstance(found, StrongMap) and expect is None:
        await found.delete(key)
        return
    with _expecting(name, key, expect):
        await find_map(runtime, name).delete(key, expect=expect)
    await _run_after_edit_hook(runtime, name, key)


async def _run_after_edit_hook(runtime: Runtime, name: str, key: str) -> None:
    found = find_map(runtime, name)
    if found._after_edit is not None:
        await found._after_edit(runtime, binding_of(found).locate(key))
