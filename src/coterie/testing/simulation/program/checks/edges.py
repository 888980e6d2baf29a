"""Runs simulated edge nodes, and checks that their maps converge with the central cluster's at the end."""

import asyncio
import socket
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from coterie._core.kernel.runtime import Block
from coterie._core.maps import StrongMap
from coterie._core.node import App
from coterie.replicated.crdt import CrdtEntries, Dot
from coterie.replicated.edge.device.block import EdgeBlock
from coterie.replicated.edge.shared.subscriptions import subscriptions
from coterie.replicated.merged.access.maps import MergedMap
from coterie.replicated.merged.state.durable import WriteObserver

from ...nodes import HostWatcher, load_app, run_edge
from ...standin import StandIn
from ..recording.entries import RecordedOperation
from ..trial import Trial
from .broken import BrokenPromise
from .replicas import ReplicaLedger

_RECONNECT_S = 150.0
"""The time that an edge gets to reconnect: 60 s for a response, 60 s for a current node, 30 s of backoff."""


class Edges:
    """Starts the edge nodes, and records their writes so that the cluster can be checked for lost ones."""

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
        """Wait until each edge is in sync with a central node. Record a violation after a timeout."""
        world = self._world
        waiting = dict.fromkeys(self.names, "")
        end_s = world.time + self._trial.settle_s + _RECONNECT_S
        while waiting and world.time < end_s:
            for name in waiting:
                world.revive(name)
            await asyncio.sleep(0.37)  # Out of step with schedules, which keep writing.
            problems = {name: self._problem(name) for name in waiting}
            waiting = {name: problem for name, problem in problems.items() if problem}
        for name, problem in waiting.items():
            if self._ledger.broken is None:
                self._ledger.broken = BrokenPromise("merged maps: edges", f"{name} {problem}")

    def _problem(self, host: str) -> str:
        block = self._blocks.get(host)
        if block is None or not self._world.host(host).running:
            return "does not start"
        status = block.edge.status()
        centre = self._ledger.node(status.centre)
        if centre is None or centre.storage is None or status.pending_keys:
            return f"does not sync: {status.problem or 'changes are still waiting'}"
        for name, copy in block.disk.copies.items():
            prefixes = tuple(f"{name}/{each}" for each in copy.subscribed)
            for key in self._ledger.keys:
                if not key.startswith(prefixes):
                    continue
                if copy.log.view.get(key) != centre.storage.logs[name].view.get(key):
                    return f"differs from {status.centre} in {key!r}"
        return ""


class _EdgeWrites(WriteObserver):
    """Counts a write as acknowledged once the edge's own disk has it."""

    def __init__(self, ledger: ReplicaLedger) -> None:
        self._ledger = ledger
        self._in_flight: dict[Dot, RecordedOperation] = {}

    def staged(self, key: str, dot: Dot, before: CrdtEntries, after: CrdtEntries) -> None:
        self._in_flight[dot] = self._ledger.history.begin(socket.gethostname(), "update", key)

    def stored(self, key: str, dot: Dot, after: CrdtEntries) -> None:
        ledger = self._ledger
        noted = self._in_flight.pop(dot)
        ledger.history.ok(noted, f"{len(after)} entries")
        ledger.history.add(noted, ledger.history.merged)
        ledger.keys[key].writes[dot].acknowledged = noted
        ledger.checks["writes of edges"] += 1
