"""The edge nodes of a universe. They run the app's schedules, and must agree with the centre at the end."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from coterie._core.kernel.runtime import Block
from coterie._core.maps import StrongMap
from coterie._core.node import App
from coterie.replicated.crdt import CrdtEntries, Dot
from coterie.replicated.edge.block import EdgeBlock
from coterie.replicated.edge.disk import subscriptions
from coterie.replicated.merged.durable import WriteObserver
from coterie.replicated.merged.maps import MergedMap

from ..nodes import HostWatcher, load_app, run_edge
from ..standin import StandIn
from .broken import Broken
from .evidence import Noted
from .replicas import ReplicaLedger
from .trial import Trial

__all__ = ["Edges"]

_RECONNECT_S = 150.0
"""An edge may wait a minute for an answer, a minute for a current node, and 30 s between attempts."""


class Edges:
    """Adds the writes of edges to the ledger, which then checks that the centre has them."""

    def __init__(
        self, engine: StandIn, trial: Trial, app: App, ledger: ReplicaLedger, watch: HostWatcher
    ) -> None:
        self.names: list[str] = [f"edge-{number + 1}" for number in range(trial.edges)]
        self._world = engine.world
        self._engine = engine
        self._watch = watch
        self._trial = trial
        self._ledger = ledger
        self._synced = subscriptions(app, trial.sync)
        self._blocks: dict[str, EdgeBlock] = {}

    def served(self) -> str:
        """Return `edge_maps` for the calling host, which may run an old version of the app."""
        app = load_app(self._engine, self._trial.app)
        return ",".join(
            [*(name for name in app.declared(MergedMap) if name in self._synced), *app.declared(StrongMap)]
        )

    async def start(self, centre: Sequence[str]) -> None:
        """Start a host for each edge."""
        attach = self._attach

        class Recording(Block):
            name = "recording"

            async def open(self) -> None:
                attach(self.runtime.block(EdgeBlock))

        run = partial(run_edge, watch=replace(self._watch, blocks=(Recording,)))
        for name in self.names:
            sync = self._trial.sync.replace("{name}", name)
            await self._world.start(name, run, self._engine, self._trial.app, centre, sync)

    def _attach(self, block: EdgeBlock) -> None:
        self._blocks[socket.gethostname()] = block
        for copy in block.disk.copies.values():
            copy.log.observers += [self._ledger, _EdgeWrites(self._ledger)]

    async def settle(self) -> None:
        """Wait until each edge has agreed with a centre node, or note that one does not."""
        world, waiting = self._world, dict.fromkeys(self.names, "")
        end_s = world.time + self._trial.settle_s + _RECONNECT_S
        while waiting and world.time < end_s:
            for name in waiting:
                world.revive(name)
            await asyncio.sleep(0.37)  # Out of step with schedules, which keep writing.
            waiting = {name: problem for name in waiting if (problem := self._problem(name))}
        for name, problem in waiting.items():
            self._ledger.broken = self._ledger.broken or Broken("merged maps: edges", f"{name} {problem}")

    def _problem(self, host: str) -> str:
        if (block := self._blocks.get(host)) is None or not self._world.host(host).running:
            return "does not start"
        status = block.edge.status()
        centre = self._ledger.node(status.centre)
        if centre is None or centre.storage is None or status.pending_keys:
            return f"does not sync: {status.problem or 'changes are still waiting'}"
        for name, copy in block.disk.copies.items():
            prefixes = tuple(f"{name}/{each}" for each in copy.subscribed)
            for key in self._ledger.keys:
                if key.startswith(prefixes) and copy.log.view.get(key) != centre.storage.logs[name].view.get(
                    key
                ):
                    return f"differs from {status.centre} in {key!r}"
        return ""


class _EdgeWrites(WriteObserver):
    """Counts a write as acknowledged once the edge's own disk has it."""

    def __init__(self, ledger: ReplicaLedger) -> None:
        self._ledger = ledger
        self._under_way: dict[Dot, Noted] = {}

    def staged(self, key: str, dot: Dot, before: CrdtEntries, after: CrdtEntries) -> None:
        self._under_way[dot] = self._ledger.book.begin(socket.gethostname(), "update", key)

    def stored(self, key: str, dot: Dot, after: CrdtEntries) -> None:
        ledger, noted = self._ledger, self._under_way.pop(dot)
        ledger.book.ok(noted, f"{len(after)} entries")
        ledger.book.add(noted, ledger.book.merged)
        ledger.keys[key].writes[dot].acknowledged = noted
        ledger.checks["writes of edges"] += 1
