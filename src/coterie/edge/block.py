"""What makes a node an edge. It takes the place of every block that needs the centre's engine."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Mapping
from typing import Any

import msgspec

from ..background import Background
from ..context import current
from ..coordination.block import coordination_of
from ..coordination.coordination import Coordination
from ..coordination.schedule import Job, JobRunner, Tick
from ..replication.maps import MergedMap
from ..runtime import Block, Runtime
from ..runtime.declarations import Startable
from ..state import StrongMap
from ..state.catalog import Catalog
from ..state.maps import MapBinding
from ..state.transactions import Transactional
from ..telemetry import Family, gauge
from .bindings import CentreOnly, CentreStore, EdgeAccess
from .client import Edge
from .disk import Disk
from .protocol import Traffic
from .websocket import tls_context

__all__ = ["EdgeBlock"]


class EdgeBlock(Block):
    """The node's own Store is a private file. It holds the state of schedules and the replies of services."""

    name = "edge"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.edge: Edge
        self._disk = Disk(runtime)
        self._opened = False
        self._jobs = Background(runtime.ports.entropy.random, longest_pause_s=10.0)
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=10.0)
        self._schedules = coordination_of(runtime)

    async def open(self) -> None:
        runtime, app, bindings = self.runtime, self.runtime.app, self.runtime.bindings
        self._refuse_the_rest()
        if not runtime.node:
            return
        if runtime.config.edge_ca or runtime.config.edge_certificate:
            tls_context(runtime.config)
        await self._disk.open()
        self.edge = bindings[Edge] = Edge(runtime, self._disk)
        self._opened = True
        bindings.update(
            dict.fromkeys(app.declared(MergedMap).values(), EdgeAccess(runtime, self._disk, self.edge))
        )
        for name, declared in app.declared(StrongMap).items():
            store: Any = CentreStore(runtime, self.edge, name)
            bindings[declared] = MapBinding(
                store=store, prefix=store.prefix, entropy=runtime.ports.entropy, operations=runtime.operations
            )
        self._background.run("maintaining the edge's files", self._keep_maintaining)
        await self.edge.start()

    def _refuse_the_rest(self) -> None:
        app, bindings = self.runtime.app, self.runtime.bindings
        bindings[Coordination] = CentreOnly("locks, elections, barriers or sequences")
        bindings[Transactional] = bindings[Catalog] = CentreOnly("transactions, put_many, indexes or ttl_s")
        if "workflows" in app.features:
            from ..workflows.runs import Runs

            bindings[Runs] = CentreOnly("workflows")
        where = "" if self.runtime.node else " from another process"
        for what, declared in app.everything:
            refusal = CentreOnly(f"the {what} {declared.name!r}{where}")
            if isinstance(declared, Hashable):
                bindings.setdefault(declared, refusal)

    async def prepare(self) -> None:
        """Runs after the services have bound their clients, which include those of actors."""
        app: Any = self.runtime.app
        if "actors" in app.features:
            from ..actors.spec import ActorSpec

            for spec in app.declared(ActorSpec).values():
                clients = (spec.service, *(each for each in app.tuned if each.service is spec.service))
                self.runtime.bindings.update(dict.fromkeys(clients, CentreOnly("actors")))

    async def _keep_maintaining(self) -> None:
        while True:
            await asyncio.sleep(5)
            await self._disk.maintain()

    async def run(self) -> None:
        for job in self.runtime.app.declared(Job).values():
            function: object = job.function
            if not isinstance(function, Startable | Transactional):  # Those run in the centre only.
                self._jobs.run(
                    f"the schedule of {job.name!r}", JobRunner(_unjournaled(job), self._schedules).run
                )

    async def retire(self) -> None:
        await self._jobs.stop()

    async def leave(self) -> None:
        await self._jobs.stop()
        await self._schedules.release()
        if self._opened:
            await self.edge.stop()

    async def close(self) -> None:
        await self._schedules.close()
        await self._jobs.stop()
        await self._background.stop()
        if self._opened:
            await self.edge.sleep()
        await self._disk.storage.close()

    def status(self) -> Mapping[str, Any]:
        facts = msgspec.structs.asdict(status := self.edge.status())
        del facts["problem"], facts["synced_at"]
        return (
            facts
            | {"centre": status.centre or "(offline)"}
            | ({"warning": status.problem} if status.problem else {})
        )

    def collect(self) -> Iterable[Family]:
        status = self.edge.status()
        yield from Traffic(status.bytes_sent, status.bytes_received).families(connections=bool(status.centre))
        yield gauge(
            "coterie_edge_pending_keys", "Keys with changes that the centre lacks.", status.pending_keys
        )


def _unjournaled(job: Job) -> Job:
    """Return the job without a journal: no commit can span the edge's file and the centre's engine."""

    async def run(tick: Tick) -> object:
        current().execution = None
        return await job.run(tick)

    return Job(job.name, run, job.schedule, job.policy)
