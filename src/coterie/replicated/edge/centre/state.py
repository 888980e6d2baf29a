"""`Centre`: the state that all edge sessions on one centre node share."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from functools import partial
from typing import Any

from coterie import Principal, StrongMap
from coterie._core.kernel.runtime import Runtime
from coterie.errors import CoterieError, InvalidConfiguration, Outcome, Unavailable

from ...merged.access.maps import MergedMap
from ...merged.block import ReplicationBlock
from ..settings import EdgeSettings
from ..shared.protocol import Traffic
from ..shared.subscriptions import check_syncable
from .feeds import Feeds
from .quotas import TimeBudget
from .registry import EdgeRecord, EdgeRegistry

_MAX_UNSAVED = 20_000


class Centre:
    """The maps that this node serves to edges, and the edges' quotas. Raises `InvalidConfiguration`."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime: Runtime = runtime
        self.serving: bool = False
        self.settings: EdgeSettings = runtime.config.of(EdgeSettings)
        names = self.settings.edge_maps.replace(",", " ").split()
        app = runtime.app
        declared: dict[str, Any] = {**app.declared(MergedMap), **app.declared(StrongMap)}
        for name in names:
            if name not in declared:
                hint = f"declared maps: {', '.join(declared) or 'none'}"
                raise InvalidConfiguration(f"edge_maps: the app declares no map {name!r}", hint=hint)
            check_syncable(declared[name])
        self.merged: dict[str, MergedMap[Any]] = {
            n: m for n, m in app.declared(MergedMap).items() if n in names
        }
        self.strong: dict[str, StrongMap[Any]] = {
            n: m for n, m in app.declared(StrongMap).items() if n in names
        }
        self.registry: EdgeRegistry = EdgeRegistry(runtime)
        self.traffic: Traffic = Traffic()
        self.throttles: defaultdict[tuple[str, ...], TimeBudget] = defaultdict(
            partial(TimeBudget, runtime.ports.clock.monotonic)
        )
        """The CPU budget of each principal. Budgets outlive connections, so reconnecting resets nothing."""
        self._feeds: dict[str, Feeds] = {}
        self._unsaved = asyncio.Queue[tuple[EdgeRecord, Principal | None, int]](_MAX_UNSAVED)

    def check_serving(self) -> None:
        """Raise `Unavailable` unless the node takes new work."""
        if not self.serving:
            raise Unavailable("the node is starting or shutting down", outcome=Outcome.NOT_APPLIED)

    def feeds(self, name: str) -> Feeds:
        """Return a map's change feeds. Raises `Unavailable` if this node has never loaded the map."""
        follower = self.runtime.block(ReplicationBlock).followers[name]
        if not follower.replica.logged.generation:
            raise Unavailable(f"{self.runtime.name} has not reached its engine yet")
        if name not in self._feeds or not self._feeds[name].is_current:
            self._feeds[name] = Feeds(follower)
        return self._feeds[name]

    async def stored_bytes(self, who: Principal) -> int:
        """Estimate the memory used by the entries that `who` has uploaded through any node, in bytes."""
        total = 0
        for name in self.merged:
            usage = await self.feeds(name).usage.by_writer()
            writers = await self.registry.writers_of(who, usage.keys())
            total += sum(usage[each] for each in writers)
        return total

    def remember(self, record: EdgeRecord, who: Principal | None, limit: int) -> None:
        """Queue an edge's status record to be saved in the Store.

        Only reports use these records, so a sync does not wait for the Store.
        """
        if not self._unsaved.full():
            self._unsaved.put_nowait((record, who, limit))

    async def keep_saving(self) -> None:
        """Save the queued edge status records in the Store, until cancelled."""
        while True:
            with suppress(CoterieError):
                await self.registry.remember(*await self._unsaved.get())
