"""`Registry`: the names of all replicas, in the Store.

Without it, replicas that have never met would each take themselves for the whole cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from ...errors import CoterieError
from ...kernel import Runtime
from ...kernel.table import Table
from .roster import Replica, ReplicaState, Roster, claims_of, logs_of

__all__ = ["Registry"]

_TIMEOUT_S = 2.0


class Registry:
    """Its records assume the worst: a replica is away, and holds everything. A real record wins."""

    def __init__(self, runtime: Runtime, roster: Roster, layouts: Mapping[str, int]) -> None:
        self.earlier: list[Replica] | None = None
        """The others that were listed once this replica was. None until the Store has answered."""
        self._store = runtime.ports.store
        self._names = Table(self._store, f"{runtime.app.name}/replica/", Replica, "the name of a replica")
        self._roster = roster
        claims = claims_of(log for name, n in layouts.items() if n > 0 for log in logs_of(name, n))
        self._me = Replica(roster.me, "", "", "", dict(layouts), state=ReplicaState.AWAY, claims=claims)
        self._revision = -1

    async def update(self) -> None:
        """List this replica, and remove forgotten ones."""
        roster, me = self._roster, self._me
        if self._revision == (revision := roster.revision):
            return
        forgotten = {name for name, each in roster.records.items() if each.state is ReplicaState.FORGOTTEN}
        with suppress(CoterieError, TimeoutError):  # A replica works without the Store.
            async with asyncio.timeout(_TIMEOUT_S):
                if me not in (listed := await self.read()):
                    await self._store.commit(self._names.put(me.name, me))
                    listed = await self.read()  # Of two nodes that start at once, one must see the other.
                if self.earlier is None:
                    self.earlier = [each for each in listed if each.name != me.name]
                for name in sorted(forgotten.intersection(each.name for each in listed)):
                    await self._store.commit(self._names.delete(name))
                self._revision = revision

    async def read(self) -> list[Replica]:
        """Return all records. Raises `Unavailable`."""
        return list((await self._names.all()).values())
