"""How a node runs the functions of leaders, and follows configurations."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from ...kernel import Block, Declarations, Requirement, Runtime
from ...kernel.questions import Question
from ...kernel.telemetry import Family, counter
from ...ports.background import Background
from .coordination import NEEDS, Coordination
from .leaders import LeaderFunction
from .settings import Settings, SettingsFeed

__all__ = ["CONFIGS", "CoordinationBlock", "coordination_of"]

CONFIGS = Question[None, dict[str, int]]("configs")
"""Which version of each configuration a node has."""


def coordination_of(runtime: Runtime) -> Coordination:
    """Return what locks and schedules need, on the Store of `runtime`."""
    ports = runtime.ports
    return Coordination(
        ports.store,
        runtime.app.name,
        clock=ports.clock,
        entropy=ports.entropy,
        node=runtime.name,
        lease_s=runtime.lease_s,
        operations=runtime.operations,
        results=runtime.results,
    )


class CoordinationBlock(Block):
    """Runs the functions of leaders, and follows configurations."""

    name = "coordination"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        ports = runtime.ports
        self.coordination: Coordination = coordination_of(runtime)
        runtime.bindings[Coordination] = self.coordination
        self._feeds = Background(ports.entropy.random)
        self._functions = Background(ports.entropy.random, longest_pause_s=10.0)

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        if any(app.declared(kind) for kind in (LeaderFunction, Settings)):
            yield NEEDS

    def _versions(self) -> dict[str, int]:
        declared = self.runtime.app.declared(Settings)
        return {
            name: self.runtime.bindings[SettingsFeed, each].newest.number for name, each in declared.items()
        }

    async def open(self) -> None:
        CONFIGS.answer(self.runtime, lambda _: self._versions())
        for settings in self.runtime.app.declared(Settings).values():
            feed = self.runtime.bindings[SettingsFeed, settings] = settings.feed(self.coordination)
            await self._feeds.start(f"the configuration {settings.name!r}", feed.follow)

    async def run(self) -> None:
        for leader in self.runtime.app.declared(LeaderFunction).values():
            self._functions.run(f"the leader {leader.name!r}", partial(leader.run, self.runtime.operations))

    def collect(self) -> Iterable[Family]:
        yield counter(
            "coterie_lock_leases_lost_total",
            "Locks, leaderships and places in their queues that the node lost because its lease expired.",
            self.coordination.queues.node_leases.lost,
        )

    async def retire(self) -> None:
        await self._functions.stop()

    async def leave(self) -> None:
        await self._functions.stop()
        await self.coordination.release()

    async def close(self) -> None:
        await self.coordination.close()  # First, so that functions that end now do not write to the Store.
        await self._functions.stop()
        await self._feeds.stop()
