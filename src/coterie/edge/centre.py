"""What lets a node serve edges. It runs if `edge_maps` is set."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from ..errors import CoterieError, InvalidConfiguration, Outcome, Overloaded, Unavailable
from ..kernel import Block, Runtime
from ..kernel.telemetry import Family
from ..ports.background import Background
from ..ports.context import Principal
from ..state.merged.block import ReplicationBlock
from ..state.merged.maps import MergedMap
from ..state.strong import StrongMap
from .disk import check_syncable
from .feeds import Feeds
from .protocol import Traffic
from .quotas import Throttle
from .registry import EdgeRecord, Registry
from .session import Session

__all__ = ["CentreBlock"]

MAX_PER_PRINCIPAL = 8
_SEARCH_KEY_S = 1e-6
"""About how long an overlapping upload takes for each key of the map."""
_MAX_UNSAVED = 20_000


class CentreBlock(Block):
    """Holds a session for each connected edge, and nothing for the others."""

    name = "edges"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        names, app = runtime.config.edge_maps.replace(",", " ").split(), runtime.app
        declared: dict[str, Any] = {**app.declared(MergedMap), **app.declared(StrongMap)}
        for name in names:
            if name not in declared:
                hint = f"there are: {', '.join(declared) or 'none'}"
                raise InvalidConfiguration(f"edge_maps: the app declares no map {name!r}", hint=hint)
            check_syncable(declared[name])
        self.merged: dict[str, MergedMap[Any]] = {
            n: m for n, m in app.declared(MergedMap).items() if n in names
        }
        self.strong: dict[str, StrongMap[Any]] = {
            n: m for n, m in app.declared(StrongMap).items() if n in names
        }
        self.registry: Registry = Registry(runtime)
        self.traffic: Traffic = Traffic()
        self.throttles: defaultdict[tuple[str, ...], Throttle] = defaultdict(
            partial(Throttle, runtime.ports.clock.monotonic)
        )
        """By identity. They outlive connections, so that reconnecting gains nothing."""
        self._sessions: dict[Session, Callable[[], None]] = {}
        self._per_principal = Counter[str]()
        self._feeds: dict[str, Feeds] = {}
        self._unsaved = asyncio.Queue[tuple[EdgeRecord, Principal | None, int]](_MAX_UNSAVED)
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=60.0)
        self._serving = False
        runtime.control.answer("edges", lambda: [each.record for each in self._sessions if each.record.name])

    def check_serving(self) -> None:
        """Raise `Unavailable` unless the node takes new work."""
        if not self._serving:
            raise Unavailable("the node is starting or shutting down", outcome=Outcome.NOT_APPLIED)

    @contextmanager
    def admit(self, session: Session, end: Callable[[], None], limit: int) -> Generator[None, None, None]:
        """Make room for one of at most `limit` edges. `end` is called when the node shuts down."""
        who, principal = session.who, session.record.principal
        self.check_serving()
        if len(self._sessions) >= limit:
            raise Overloaded(
                f"{limit} edges are connected, which is the limit", hint="raise [gateway] max_edges"
            )
        if who is not None and self._per_principal[principal] >= MAX_PER_PRINCIPAL:
            raise Overloaded(
                f"{who} has {MAX_PER_PRINCIPAL} connections", hint="give each edge its own credential"
            )
        self._sessions[session] = end
        self._per_principal[principal] += 1
        try:
            yield
        finally:
            del self._sessions[session]
            self._per_principal[principal] -= 1
            if not self._per_principal[principal]:
                del self._per_principal[principal]
            self.remember(session)

    def feeds(self, name: str) -> Feeds:
        """Return the feeds of a map. Raises `Unavailable` while this node is catching up with its peers."""
        sync = self.runtime.block(ReplicationBlock).sync
        if sync is None or not sync.serves(name):
            raise Unavailable(f"{self.runtime.name} is still catching up with its peers")
        if name not in self._feeds:
            self._feeds[name] = Feeds(sync.log(name), sync)
            sync.log(name).on_overlap = partial(self._charge_search, name)
        return self._feeds[name]

    def _charge_search(self, name: str, writers: set[int]) -> None:
        """An edge that sends the same dots to two nodes causes work outside of its requests."""
        for identity in filter(None, set(map(self.registry.owner, writers))):
            self.throttles[identity].charge(len(self._feeds[name].log.table) * _SEARCH_KEY_S)

    async def stored_bytes(self, who: Principal) -> int:
        """Return about how much memory the entries take that `who` has uploaded, through whichever node."""
        total = 0
        for name in self.merged:
            usage = await self.feeds(name).usage.by_writer()
            writers = await self.registry.writers_of(who, usage.keys())
            total += sum(usage[each] for each in writers)
        return total

    def remember(self, session: Session) -> None:
        """Save the record of an edge soon. Only reports use it, so no sync waits for the Store."""
        if session.record.name and not self._unsaved.full():
            self._unsaved.put_nowait((session.record, session.who, session.limits.max_edge_writers))

    async def open(self) -> None:
        if self.merged:
            self.runtime.block(ReplicationBlock).edge_maps.update(self.merged)

    async def run(self) -> None:
        self._serving = True
        self._background.run("recording edges", self._keep_saving)
        self._background.run("forgetting edges", self._keep_sweeping)

    async def _keep_saving(self) -> None:
        while True:
            with suppress(CoterieError):
                await self.registry.remember(*await self._unsaved.get())

    async def _keep_sweeping(self) -> None:
        while True:
            await asyncio.sleep(86400)
            connected = {each.who.identity for each in self._sessions if each.who}
            for identity in self.throttles.keys() - connected:
                del self.throttles[identity]
            await self.registry.sweep()

    async def retire(self) -> None:
        """Send the edges to other nodes, except those that wait for calls."""
        self._serving = False
        for session, end in self._sessions.items():
            if not session.calls:
                end()

    async def drain(self, timeout_s: float) -> None:
        if calls := [call for each in self._sessions for call in each.calls]:
            await asyncio.wait(calls, timeout=timeout_s)
        await self.leave()

    async def leave(self) -> None:
        self._serving = False
        for end in self._sessions.values():
            end()

    async def close(self) -> None:
        await self.leave()
        await self._background.stop()

    def status(self) -> Mapping[str, Any]:
        sent, received = self.traffic.sent, self.traffic.received
        return {"connected": len(self._sessions), "bytes_sent": sent, "bytes_received": received}

    def collect(self) -> Iterable[Family]:
        return self.traffic.families(connections=len(self._sessions))
