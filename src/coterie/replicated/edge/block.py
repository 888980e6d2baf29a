"""What makes a node an edge. It takes the place of every block that needs the centre's engine."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import msgspec

from coterie.services import Receiver, ServiceBlock, ServiceSpec
from coterie.services.contracts import Route
from coterie.errors import InvalidConfiguration, Unsupported
from coterie._core.kernel import Block, Runtime
from coterie._core.kernel.clock import ClusterClock
from coterie._core.kernel.declarations import Startable
from coterie._core.kernel.executions import OUTAGES
from coterie._core.kernel.telemetry import Family, gauge
from coterie._core.ports.background import Background
from coterie._core.ports.context import current
from coterie._core.state.coordination.block import coordination_of
from coterie._core.state.coordination.coordination import Coordination
from ..merged.access import Access
from ..merged.maps import MergedMap
from coterie._core.state.strong import StrongMap
from coterie._core.state.strong.binding import MapBinding
from coterie._core.state.strong.transactions import Transactional, TransactionBinding
from coterie.actors.spec import ActorSpec
from coterie._core.work.schedules import Schedule, Tick
from coterie._core.work.schedules.runner import ScheduleRunner
from coterie._core.work.workflows.runs import Runs
from .bindings import CentreRoute, CentreStore, EdgeAccess, centre_only
from .client import Edge
from .disk import Disk
from .protocol import Traffic
from .tls import tls_context

__all__ = ["EdgeBlock"]


class EdgeBlock(Block):
    """The node's own Store is a private file. It holds the state of schedules and the replies of services."""

    name = "edge"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.edge: Edge
        self.disk: Disk = Disk(runtime)
        self._opened = False
        self._ticking = Background(runtime.ports.entropy.random, longest_pause_s=10.0)
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=10.0)
        self._schedules = coordination_of(runtime)

    async def open(self) -> None:
        runtime, app, bindings = self.runtime, self.runtime.app, self.runtime.bindings
        self._refuse_the_rest()
        if not runtime.node:
            return
        if runtime.config.edge_ca or runtime.config.edge_certificate:
            tls_context(runtime.config)
        await self.disk.open()
        self.edge = bindings[Edge] = Edge(runtime, self.disk)
        self._opened = True
        access = EdgeAccess(runtime, self.disk, self.edge)
        for merged in app.declared(MergedMap).values():
            bindings[Access, merged] = access
        for name, declared in app.declared(StrongMap).items():
            store: Any = CentreStore(runtime, self.edge, name)
            bindings[MapBinding, declared] = MapBinding(
                declared, store, store.prefix, runtime.ports.entropy, runtime.operations
            )
        self._route_calls()
        self._refuse_messages()
        self._background.every("maintaining the edge's files", 5, self.disk.storage.maintain)
        await self.edge.start()

    def _refuse_the_rest(self) -> None:
        app, bindings = self.runtime.app, self.runtime.bindings
        bindings.refuse(Coordination, partial(centre_only, "locks or elections"))
        bindings.refuse(TransactionBinding, partial(centre_only, "transactions"))
        bindings.refuse(Runs, partial(centre_only, "workflows"))
        where = "" if self.runtime.node else " from another process"
        for what, declared in app.everything:
            with suppress(TypeError):  # What cannot be hashed is no handle.
                bindings.refuse(declared, partial(centre_only, f"the {what} {declared.name!r}{where}"))

    def _actors(self) -> list[ServiceSpec]:
        return [each.service for each in self.runtime.app.declared(ActorSpec).values()]

    def _route_calls(self) -> None:
        """Lead the clients of services and actors to the centre."""
        app = self.runtime.block(ServiceBlock).app
        local = set(self.runtime.config.local_services.replace(",", " ").split())
        services = app.services.keys() - {each.name for each in self._actors()}
        if unknown := local - services:
            hint = f"there are: {', '.join(sorted(services)) or 'none'}"
            raise InvalidConfiguration(f"local_services: the app has no service {min(unknown)!r}", hint=hint)
        route = CentreRoute(self.edge, sorted({*app.services, *app.clients} - local))
        for name in route.serving:
            self.runtime.bindings[Route, name] = route

    def _refuse_messages(self) -> None:
        """Actors live in the centre, so the edge's own callers cannot reach any here."""

        def refuse(*_: object) -> NoReturn:
            raise Unsupported("an edge node hosts no actors", hint="call the centre instead")

        for actor in self._actors():
            for method in actor.methods.values():
                self.runtime.block(ServiceBlock).receive_with(method, Receiver(refuse, refuse))

    async def run(self) -> None:
        for schedule in self.runtime.app.declared(Schedule).values():
            function: object = schedule.function
            if not isinstance(function, Startable | Transactional):  # Those run in the centre only.
                self._ticking.run(
                    f"the schedule of {schedule.name!r}",
                    ScheduleRunner(
                        _at_most_once(schedule), self._schedules, self.runtime.bindings[ClusterClock]
                    ).run,
                )

    async def retire(self) -> None:
        await self._ticking.stop()

    async def leave(self) -> None:
        await self._ticking.stop()
        await self._schedules.release()
        if self._opened:
            await self.edge.stop()

    async def close(self) -> None:
        await self._schedules.close()
        await self._ticking.stop()
        await self._background.stop()
        if self._opened:
            await self.edge.sleep()
        await self.disk.storage.close()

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


def _at_most_once(schedule: Schedule) -> Schedule:
    """Return the schedule without retries: they need a journal, which cannot span edge and centre."""

    async def run(tick: Tick) -> object:
        current().execution = None
        try:
            return await schedule.run(tick)
        except OUTAGES as error:
            raise RuntimeError(f"an edge node does not repeat a tick: {error}") from error

    return Schedule(
        schedule.name,
        run,
        schedule.timing,
        msgspec.structs.replace(schedule.policy, tries=1, crashed="leave"),
    )
