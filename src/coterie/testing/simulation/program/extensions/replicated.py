"""Runs the edge nodes of a universe, and waits for the replicas of eventual and causal maps to agree."""

from collections.abc import Iterable, Mapping, Sequence
from importlib import import_module

from coterie._core.kernel.runtime import Block
from coterie._core.node import App
from coterie.replicated import ReplicationBlock
from coterie.replicated.edge.shared.subscriptions import subscriptions

from ..checks.broken import BrokenPromise
from ..checks.edges import Edges
from ..checks.replicas import ReplicaLedger
from ..stage import Plugin, Stage
from ..trial import Trial


class _Replicated(Plugin):
    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        self._replicas: ReplicaLedger | None = None
        self._edges: Edges | None = None
        if ReplicationBlock in stage.app._extensions:  # An app with only large maps has no replicas.
            self._replicas = ReplicaLedger(stage.world, stage.history, stage.trial.settle_s)
            if stage.trial.edges:
                self._edges = Edges(stage.engine, stage.trial, stage.app, self._replicas, stage.parts)

    @classmethod
    def prepare(cls, trial: Trial, app: App) -> None:
        if trial.edges:
            subscriptions(app, trial.sync)  # This raises for an unknown map.
            import_module("aiohttp.web")

    def blocks(self) -> Iterable[type[Block]]:
        return [self._replicas.block()] if self._replicas else []

    def edge_maps(self) -> str:
        return self._edges.served() if self._edges else ""

    async def start(self, nodes: Sequence[str]) -> Iterable[str]:
        if self._edges is None:
            return ()
        await self._edges.start(nodes)
        return self._edges.names

    async def before_jump(self) -> None:
        if self._replicas:  # The replicas of nodes that have left are forgotten after an hour.
            await self._replicas.settle()

    async def settle(self) -> None:
        if self._edges:
            await self._edges.settle()
        if self._replicas:
            await self._replicas.settle()

    async def judge(self) -> BrokenPromise | None:
        return self._replicas.broken if self._replicas else None

    def statistics(self) -> Mapping[str, object]:
        return {"merged": dict(self._replicas.checks) if self._replicas else {}}


PLUGIN = _Replicated
