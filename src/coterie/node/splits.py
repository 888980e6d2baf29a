"""Opens the databases of split maps. Only programs that have a split load this module."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

from msgspec.structs import replace

from ..engines import find_engine, load
from ..errors import InvalidConfiguration, Unsupported, most_similar
from ..kernel import Declarations, NodeConfig, Ports, Requirement, read_all
from ..ports import Clock, Durability, Entropy, Store, mask_url
from ..ports.system import SystemClock, SystemEntropy
from ..state.strong import Split, StrongMap
from ..state.strong.split import tables_prefix
from ..state.strong.splits.block import SplitBlock
from ..state.strong.splits.partitions import Partitions
from ..state.strong.splits.records import Sharding, read_table
from ..state.strong.splits.router import Flattened, Router
from ..state.strong.splits.routing import Routing
from .engines import open_engine

__all__ = ["SplitBlock", "open_flattened", "with_splits"]


async def with_splits(
    app: Declarations, config: NodeConfig, ports: Ports, stack: AsyncExitStack, *, node: bool
) -> Ports:
    """Return `ports` with a `Router` as their Store. What this opens is closed with `stack`."""
    Requirement(what="a split", several_keys=True).check(ports.store.guarantees)
    stored = await _stored(app.name, ports.store)
    declared = _declared(app, [name for name in config.split_urls if name not in stored])
    homes: dict[str, str] = {}
    for split, sharding in (*stored.items(), *declared.items()):
        for name in sharding.maps:
            if homes.setdefault(name, split) != split:
                raise InvalidConfiguration(
                    f"the map {name!r} belongs to the split {homes[name]!r}, so it cannot be in {split!r}",
                    hint=f"keep it in that split, and name its databases with --store {homes[name]}=URL,URL",
                )
    durability = {name: each.durability for name, each in app.declared(StrongMap).items()}
    databases = _Databases(
        app.name, config, ports.clock, ports.entropy, stack, dict(ports.shards), durability
    )
    splits = await databases.open(ports.store, stored | declared, required=node)
    return replace(ports, store=Router(app.name, ports.store, splits))


async def open_flattened(app: str, config: NodeConfig, main: Store, stack: AsyncExitStack) -> Store:
    """Return all data of an app as one Store, whatever its program declares."""
    databases = _Databases(app, config, SystemClock(), SystemEntropy(), stack)
    return Flattened(app, main, await databases.open(main, await _stored(app, main), required=True))


async def _stored(app: str, main: Store) -> dict[str, Sharding]:
    """Return the splits that have moved data. They stay in force even if the program forgets them."""
    prefix = tables_prefix(app)
    tables = {
        entry.key.removeprefix(prefix): read_table(entry.value) for entry in await read_all(main, prefix)
    }
    return {name: table.sharding for name, table in tables.items() if table.plan}


def _declared(app: Declarations, configured: Sequence[str]) -> dict[str, Sharding]:
    """Return the splits of the program, and one for each map that the configuration names."""
    maps = app.declared(StrongMap)
    found = {
        name: Sharding(split.until, {each: maps[each].per_tenant for each in split.maps})
        for name, split in app.declared(Split).items()
    }
    for name in configured:
        if name not in found and name not in maps:
            near = most_similar(name, [*found, *maps])
            raise InvalidConfiguration(
                f"store names {name!r}, but the app {app.name!r} has no such split or strong map",
                hint=f"did you mean {near}?" if near else "declare it with app.split or app.map",
            )
        if name not in found:
            found[name] = Sharding(maps[name].until, {name: maps[name].per_tenant})
    return found


@dataclass
class _Databases:
    """Opens the databases of an app's splits, each of them once. They are closed with `stack`."""

    app: str
    config: NodeConfig
    clock: Clock
    entropy: Entropy
    stack: AsyncExitStack
    opened: dict[str, Store] = field(default_factory=dict)
    durability: Mapping[str, Durability] = field(default_factory=dict)
    """What each map requires."""
    _engines: AsyncExitStack = field(default_factory=AsyncExitStack)

    async def open(
        self, main: Store, shardings: Mapping[str, Sharding], *, required: bool
    ) -> dict[str, Partitions]:
        self.stack.push_async_exit(self._engines)  # Even a database that connects late outlives its users.
        splits = {}
        for name, sharding in shardings.items():
            urls = self.config.split_urls.get(name, ())
            for engine in (find_engine(url) for url in urls if url not in self.opened):
                load(engine, engine.open)  # A slow import would make the other connections time out.
            routing = Routing(
                self.app,
                name,
                sharding,
                main,
                urls=urls,
                connect=self._connect,
                clock=self.clock,
                entropy=self.entropy,
            )
            splits[name] = Partitions(routing)
            self.stack.push_async_callback(splits[name].close)
            await routing.open(required=required)
        return splits

    async def _connect(self, url: str, sharding: Sharding) -> Store:
        if url not in self.opened:
            engine = await open_engine(url, clock=self.clock, entropy=self.entropy)
            self._engines.push_async_callback(engine.close)
            if engine.store is None:
                raise Unsupported(f"the engine {mask_url(url)!r} keeps no state, so it cannot hold a split")
            self.opened[url] = engine.store
        store = self.opened[url]
        for name in sorted(sharding.maps.keys() & self.durability.keys()):
            what = f"the split map {name!r} on {mask_url(url)}"
            Requirement(what=what, durability=self.durability[name], several_keys=True).check(
                store.guarantees
            )
        return store
