"""Secondary indexes of strong maps: list them, build one again, and drop an obsolete one."""

from __future__ import annotations

from typing import Literal

import msgspec

from ..errors import InvalidArgument, NotFound
from ..ports.store import Commit, Put
from ..runtime import Runtime
from ..runtime.reading import read_all
from ..state.catalog import Catalog
from ..state.index_records import read_backfill
from .maps import find_map
from .registry import action, find, query

__all__ = ["IndexSummary", "drop_index", "indexes", "reindex"]

_REINDEX_S = 3600.0


class IndexSummary(msgspec.Struct, frozen=True):
    """An index that the Store has or the app declares."""

    map: str
    id: str
    """Its name and the fingerprint of its definition."""
    state: Literal["ready", "building", "waiting for older nodes", "obsolete"]
    """An index is obsolete if neither this program nor any running node declares it."""
    pending: int
    """Entries that programs without the index have written since the last lookup, counted up to 1,000."""


def _declared(catalog: Catalog) -> set[str]:
    return set(catalog.runtime.indexes).union(*(member.indexes for member in catalog.membership.members))


@query("map indexes")
async def indexes(runtime: Runtime) -> list[IndexSummary]:
    """Return the indexes of all strong maps."""
    catalog: Catalog = runtime.bindings[Catalog]
    stored = {
        each.key.removeprefix(catalog.prefix): each for each in await read_all(catalog.store, catalog.prefix)
    }
    declared, found = _declared(catalog), list[IndexSummary]()
    for path in sorted(declared | stored.keys()):
        name, _, id_ = path.partition("/")
        pending = len((await catalog.store.scan(f"{catalog.derived(name)}{id_}/pending/")).entries)
        if path not in declared:
            found.append(IndexSummary(name, id_, "obsolete", pending))
        elif read_backfill(stored.get(path)).ready:
            found.append(IndexSummary(name, id_, "ready", pending))
        else:
            mixed = any(path not in member.indexes for member in catalog.membership.members)
            found.append(IndexSummary(name, id_, "waiting for older nodes" if mixed else "building", pending))
    return found


@action(
    "map reindex",
    title="Build the index {index} of {name} again?",
    consequence="Until it is complete, lookups scan the map, or fail if the map is large.",
    done="The index is ready.",
)
async def reindex(runtime: Runtime, name: str, index: str) -> None:
    """Run the backfill of an index again, and wait up to an hour for it."""
    found = find("index", index.partition(".")[0], find_map(runtime, name).indexes)
    await runtime.bindings[Catalog].invalidate(found.path)
    await found.wait_ready(_REINDEX_S)


@action(
    "map drop-index",
    title="Drop the index {path}?",
    consequence="The entries of the map stay. A program that declares the index has to build it again.",
    done="Dropped.",
)
async def drop_index(runtime: Runtime, path: str) -> None:
    """Delete the records of an obsolete index, named as `map/id`. Run it again if it was interrupted."""
    catalog: Catalog = runtime.bindings[Catalog]
    store, (name, _, index) = catalog.store, path.partition("/")
    if path in _declared(catalog):
        raise InvalidArgument(
            f"the index {path} is still declared", hint="remove it from the program, and upgrade every node"
        )
    key, prefix = catalog.prefix + path, f"{catalog.derived(name)}{index}/"
    is_id = "." in index and path.count("/") == 1
    if not is_id or not (await store.get(key) or (await store.scan(prefix, limit=1)).entries):
        raise NotFound(
            f"there is no index {path}", hint="name it as MAP/ID; `coterie map indexes` shows both"
        )
    # Each commit also resets the backfill, in case a program that declares the index starts meanwhile.
    size = store.guarantees.max_commit_keys - 1
    after, more = "", True
    while more:
        page = await store.scan(prefix, after=after, limit=size)
        keys = tuple(each.key for each in page.entries)
        await store.commit(Commit((Put(key, b""),), keys) if page.more else Commit((), (*keys, key)))
        after, more = max(keys, default=""), page.more
