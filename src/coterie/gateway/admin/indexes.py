"""Secondary indexes of strong maps: list them, build one again, and drop an obsolete one."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated, Literal

import msgspec

from ...errors import InvalidArgument, NotFound
from ...kernel import Runtime
from ...kernel.membership import MembershipBlock
from ...kernel.reading import read_all
from ...ports.codec.encryption import MissingKey
from ...ports.store import Check, Commit, Entry, Put
from ...state.strong.catalog import Catalog
from ...state.strong.index_binding import read_backfill
from ...state.strong.layout import INDEX, UNIQUE, backfills_prefix, derived_prefix
from .maps import find_map
from .registry import Cli, action, find, query

__all__ = ["IndexSummary", "drop_index", "duplicates", "indexes", "reindex"]

_REINDEX_S = 3600.0
_MAX_CHECKED = 100_000


class IndexSummary(msgspec.Struct, frozen=True):
    """An index that the Store has or the app declares."""

    map: str
    id: str
    """Its name and its version."""
    state: Literal["ready", "building", "obsolete"]
    """An index is obsolete if neither this program nor any running node declares it."""
    pending: int
    """Writes of programs without the index since the last lookup, counted up to 1,000."""
    duplicates: bool = False
    """Whether entries share a term although the index is unique. Its first 100,000 terms are checked."""


def _declared(catalog: Catalog) -> set[str]:
    members = catalog.runtime.block(MembershipBlock).members
    others = (path for member in members for path in member.indexes)
    return {*catalog.indexes, *(path.partition(":")[0] for path in others)}


async def _existing(catalog: Catalog) -> dict[str, Entry]:
    prefix = backfills_prefix(catalog.runtime.app.name)
    return {each.key.removeprefix(prefix): each for each in await read_all(catalog.store, prefix)}


async def _duplicates(catalog: Catalog, path: str) -> list[str]:
    if (index := catalog.indexes.get(path)) is not None and index.definition.unique:
        with suppress(MissingKey):
            return await index.duplicates(_MAX_CHECKED)
    return []


async def duplicates(runtime: Runtime) -> dict[str, list[str]]:
    """Return, for each unique index that has duplicates, the keys of the first two entries with one term."""
    catalog = runtime.bindings[Catalog]
    return {path: keys for path in catalog.indexes if (keys := await _duplicates(catalog, path))}


@query("maps indexes")
async def indexes(runtime: Runtime) -> list[IndexSummary]:
    """Return the indexes of all strong maps."""
    catalog = runtime.bindings[Catalog]
    stored = await _existing(catalog)
    declared, found = _declared(catalog), list[IndexSummary]()
    for path in sorted(declared | stored.keys()):
        name, _, id_ = path.partition("/")
        markers = await catalog.store.scan(f"{derived_prefix(runtime.app.name, name)}{id_}/pending/")
        pending = len(markers.entries)
        if path not in declared:
            found.append(IndexSummary(name, id_, "obsolete", pending))
        elif read_backfill(stored.get(path)).ready:
            found.append(IndexSummary(name, id_, "ready", pending, bool(await _duplicates(catalog, path))))
        else:
            found.append(IndexSummary(name, id_, "building", pending))
    return found


@action(
    "maps reindex",
    title="Build the index {index} of {name} again?",
    consequence="Until it is complete, lookups scan the map, or fail if the map is large.",
    done="The index is ready.",
    json=lambda given: {"index": given.index, "ready": True},
)
async def reindex(runtime: Runtime, name: str, index: str) -> None:
    """Build INDEX of the map NAME again, and wait up to an hour until it is ready.

    Examples:
        coterie maps reindex club.py users email
    """
    found = find("index", index.partition(".")[0], find_map(runtime, name).indexes)
    catalog = runtime.bindings[Catalog]
    await catalog.store.commit(Commit((Put(backfills_prefix(runtime.app.name) + found.path, b""),)))
    await found.wait_ready(_REINDEX_S)


@action(
    "maps drop-index",
    title="Drop the index {path}?",
    consequence="The entries of the map stay. A program that declares the index has to build it again.",
    done="Dropped.",
    json=lambda given: {"index": given.path, "absent": not given.only_unique},
)
async def drop_index(
    runtime: Runtime, path: Annotated[str, Cli(metavar="MAP/ID")], *, only_unique: bool = False
) -> None:
    """Delete an obsolete index. `coterie maps indexes` shows its map and its id.

    Run it again if it was interrupted.

    Options:
        --only-unique: Keep the index, but allow duplicates once no running node declares it as unique.

    Examples:
        coterie maps drop-index club.py users/email.1
    """
    catalog = runtime.bindings[Catalog]
    store, (name, _, index) = catalog.store, path.partition("/")
    if path in _declared(catalog) and not only_unique:
        raise InvalidArgument(
            f"the index {path} is still declared", hint="remove it from the program, and upgrade every node"
        )
    key = backfills_prefix(runtime.app.name) + path
    prefix = f"{derived_prefix(runtime.app.name, name)}{index}/"
    if path not in await _existing(catalog):
        raise NotFound(
            f"there is no index {path}", hint="name it as MAP/ID; `coterie maps indexes` shows both"
        )
    if only_unique:
        await store.withdraw(name, {INDEX + index + UNIQUE})
        return
    # Each commit also resets the backfill, in case a program that declares the index starts meanwhile.
    reset = await store.commit(Commit((Put(key, b""),)))
    await store.withdraw(name, {INDEX + index, INDEX + index + UNIQUE}, Check(key, reset))
    size = store.guarantees.max_commit_keys - 1
    after, more = "", True
    while more:
        page = await store.scan(prefix, after=after, limit=size)
        keys = tuple(each.key for each in page.entries)
        await store.commit(Commit((Put(key, b""),), keys) if page.more else Commit((), (*keys, key)))
        after, more = max(keys, default=""), page.more
