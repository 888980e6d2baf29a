"""`Router`: the Store of an app that has split maps."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from msgspec.structs import replace

from ....errors import SplitApart, Unsupported
from ....ports.store import Commit, Entry, Page, Store, StoreGuarantees, Watch, validate_commit, validate_scan
from ..layout import SPLIT, Layout, layout_key, read_tags
from ..split import apart
from .partitions import OWN_KEYS, Partitions
from .reading import SplitWatch, filtered, merged, scan, together
from .records import encode, written

__all__ = ["Flattened", "Router"]


class Router:
    """Sends the keys of split maps to their databases, and all other keys to the `main` one.

    It differs from the contract of a `Store` in three ways. Versions are ordered only within a shard key.
    A commit with two shard keys raises `SplitApart`. A prefix reaches a split map only if it names the map.
    """

    def __init__(self, app: str, main: Store, splits: Mapping[str, Partitions]) -> None:
        self.splits: Mapping[str, Partitions] = splits
        self._app = app
        self._main = main
        self._maps = f"{app}/map/"
        limits = main.guarantees
        self.guarantees: StoreGuarantees = replace(limits, max_commit_keys=limits.max_commit_keys - OWN_KEYS)
        self.db_system: str = getattr(main, "db_system", limits.engine)
        self.grant: Callable[[float], Coroutine[Any, Any, int]] = main.grant
        self.renew: Callable[[int], Coroutine[Any, Any, None]] = main.renew
        self.revoke: Callable[[int], Coroutine[Any, Any, None]] = main.revoke
        self._by_prefix: dict[str, Partitions] = {}
        self._layout: Layout | None = None
        for split in splits.values():
            split.routing.on_change = self._index_maps
        self._index_maps()

    def report_routes(self, layout: Layout) -> None:
        """Tell `layout` which maps this process treats as split, now and after each change."""
        self._layout = layout
        self._index_maps()

    def _index_maps(self) -> None:
        self._by_prefix, routes = {}, {}
        for split in self.splits.values():
            for name, tag in split.routing.tags(split.routing.sharding).items():
                prefix = f"{self._maps}{name}/"
                self._by_prefix[prefix], routes[prefix] = split, tag
        if self._layout is not None:
            self._layout.routes = routes

    def split_of(self, key: str) -> Partitions | None:
        """Return the split that has a key, or all keys with this prefix."""
        return self._by_prefix.get(key[: key.find("/", len(self._maps)) + 1])

    def shard_key(self, key: str, is_prefix: bool = False) -> str:
        """Return a split's name and a shard key, as in `customers:ada`; empty unless the map is split."""
        split = self.split_of(key)
        if split is None:
            return ""
        name, sharding = split.routing.name, split.routing.sharding
        if is_prefix and not sharding.pins(key):
            raise SplitApart(
                f"a transaction scans {key.removeprefix(self._maps)!r}, which spans the split {name!r}",
                hint="scan a prefix that includes the split's `until`, or scan outside the transaction",
            )
        return f"{name}:{sharding.shard_key(key)}"

    async def get(self, key: str) -> Entry | None:
        split = self.split_of(key)
        return await (split or self._main).get(key)

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        validate_scan(prefix, after, limit)
        split = self.split_of(prefix)
        if split is None:
            return await self._main.scan(prefix, after=after, limit=limit)
        return await scan(split, prefix, after, limit)

    def watch(self, prefix: str) -> Watch:
        split = self.split_of(prefix)
        return self._main.watch(prefix) if split is None else SplitWatch(split, prefix)

    async def commit(self, commit: Commit) -> int:
        keys = written(commit) + [check.key for check in commit.checks]
        if len(set(keys)) == 1 and not (commit.fences or commit.ranges or any(p.lease for p in commit.puts)):
            if split := self.split_of(keys[0]):
                return await split.commit(split.routing.sharding.partition(keys[0]), commit, None)
            return await self._main.commit(commit)
        shards = {key: self.shard_key(key) for key in keys}
        shards |= {each.prefix: self.shard_key(each.prefix, True) for each in commit.ranges}
        first = next((key for key, shard in shards.items() if shard), "")
        split = self.split_of(first)
        if split is None:
            return await self._main.commit(commit)
        for shard in shards.values():
            if shard and shard != shards[first]:
                raise apart(shards[first], shard)
        if any(put.lease and shards[put.key] for put in commit.puts):
            raise Unsupported(f"an entry of the split {split.routing.name!r} cannot have a lease")
        validate_commit(commit, self.guarantees)
        partition = split.routing.sharding.partition(first)
        if all(shards.values()) and not commit.fences:
            return await split.commit(partition, commit, None)
        return await split.commit(partition, _part(commit, shards, shards[first]), _part(commit, shards, ""))

    async def close(self) -> None:
        """Stop its own work. Whoever opened the databases closes them."""
        for split in self.splits.values():
            await split.close()


def _part(commit: Commit, shards: Mapping[str, str], shard: str) -> Commit:
    return Commit(
        tuple(each for each in commit.puts if shards[each.key] == shard),
        tuple(each for each in commit.deletes if shards[each] == shard),
        tuple(each for each in commit.checks if shards[each.key] == shard),
        () if shard else commit.fences,
        tuple(each for each in commit.ranges if shards[each.prefix] == shard),
    )


class Flattened(Router):
    """Shows the data as if it had never been split, for exports."""

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        if self.split_of(prefix):
            return await super().scan(prefix, after=after, limit=limit)
        own = (f"{self._app}/split/", f"{self._app}/splits/")

        def show(entry: Entry) -> Entry | None:
            if entry.key == layout_key(self._app):
                tags = {
                    name: kept
                    for name, every in read_tags(entry.value).items()
                    if (kept := [tag for tag in every if not tag.startswith(SPLIT)])
                }
                return replace(entry, value=encode(tags)) if tags else None
            return None if entry.key.startswith(own) or self.split_of(entry.key) else entry

        scans = [
            scan(split, start, after, limit)
            for split in self.splits.values()
            for name in split.routing.sharding.maps
            if (start := f"{self._maps}{name}/").startswith(prefix)
        ]
        return merged(await together([filtered(self._main, prefix, after, limit, show), *scans]), limit)

    async def commit(self, commit: Commit) -> int:
        """Commit. For an empty commit, return a version that no entry in any database exceeds."""
        revision = await super().commit(commit)
        if commit == Commit():
            for routing in (split.routing for split in self.splits.values()):
                for place in dict.fromkeys((await routing.refresh()).placements):
                    store = await routing.store(place.database)
                    revision = max(revision, place.base + await store.commit(commit))
        return revision
