"""The block that runs a node as an edge. It replaces every block that needs the centre's engine."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import msgspec

from coterie import StrongMap
from coterie._core.concurrency.background import Background
from coterie._core.kernel.declarations import Inventory
from coterie._core.kernel.runtime import Block, Runtime
from coterie._core.locks.coordination import Coordination
from coterie._core.maps.binding import MapBinding
from coterie._core.maps.transactions import Transactional, TransactionBinding
from coterie._core.runs.client import Runs
from coterie._core.schedules.schedule import Schedule
from coterie._core.telemetry.metrics import Family, gauge
from coterie.actors import ActorSpec
from coterie.errors import InvalidConfiguration, Unsupported
from coterie.services import ServiceBlock
from coterie.services.catalog import services_of
from coterie.services.serving.dispatch import Receiver

from ...merged.access.binding import MergedBinding
from ...merged.access.maps import MergedMap
from ..settings import EdgeSettings
from ..shared.protocol import Traffic
from .bindings import CentreOnly, CentreStore, EdgeAccess, centre_only
from .calls import CentreRoute
from .client import Edge
from .disk import EdgeDisk
from .schedules import run_locally
from .tls import tls_context


class EdgeBlock(Block):
    """Opens an edge's local copies, starts syncing, and routes its map operations and calls.

    The edge's own Store is a private file, which holds the state of schedules and the replies of services.
    """

    name = "edge"
    order = 25

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.edge: Edge
        self.disk: EdgeDisk = EdgeDisk(runtime)
        self._opened = False
        self._route: CentreRoute | None = None
        self._ticking = Background(runtime.ports.entropy.random, longest_pause_s=10.0)
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=10.0)

    async def open(self) -> None:
        runtime = self.runtime
        app = self.runtime.app
        bindings = self.runtime.bindings
        self._refuse_the_rest()
        if not runtime.node:
            # Commands would otherwise take the edge's private file for the app's data.
            refusing: Any = _NoStore(runtime.ports.store.guarantees)
            runtime.ports = msgspec.structs.replace(runtime.ports, store=refusing)
            return
        settings = runtime.config.of(EdgeSettings)
        if settings.edge_ca or settings.edge_certificate:
            tls_context(settings)
        await self.disk.open()
        self.edge = bindings[Edge] = Edge(runtime, self.disk)
        self._opened = True
        access = EdgeAccess(runtime, self.disk, self.edge)
        for merged in app.declared(MergedMap).values():
            bindings[MergedBinding, merged] = access
        for name, declared in app.declared(StrongMap).items():
            store: Any = CentreStore(runtime, self.edge, name)
            bindings[MapBinding, declared] = MapBinding(
                declared, store, store.prefix, runtime.ports.entropy, runtime.operations
            )
        self._route_calls()
        self._background.every("maintaining the edge's files", 5, self.disk.storage.maintain)
        await self.edge._start()

    def _refuse_the_rest(self) -> None:
        app = self.runtime.app
        bindings = self.runtime.bindings
        bindings.refuse(Coordination, partial(centre_only, "locks, elections or stored schedules"))
        bindings.refuse(TransactionBinding, partial(centre_only, "transactions"))
        bindings.refuse(Runs, partial(centre_only, "workflows"))
        where = "" if self.runtime.node else " from another process"
        for what, declared in app.state(Inventory):
            with suppress(TypeError):  # An unhashable declaration cannot have a binding.
                bindings.refuse(declared, partial(centre_only, f"the {what} {declared.name!r}{where}"))

    def _route_calls(self) -> None:
        """Route calls of actors, and of services that do not run locally, to the centre."""
        runtime = self.runtime
        catalog = services_of(self.runtime.app)
        local = set(runtime.config.of(EdgeSettings).local_services.replace(",", " ").split())
        actors = [each._service for each in runtime.app.declared(ActorSpec).values()]
        services = catalog.services.keys() - {each.name for each in actors}
        unknown = local - services
        if unknown:
            hint = f"declared services: {', '.join(sorted(services)) or 'none'}"
            raise InvalidConfiguration(f"local_services: the app has no service {min(unknown)!r}", hint=hint)
        remote = {
            name: spec for name, spec in (catalog.clients | catalog.services).items() if name not in local
        }
        self._route = CentreRoute(runtime, self.edge, remote)
        for name in remote:
            runtime.block(ServiceBlock).route_with(name, self._route)
        for actor in actors:
            for method in actor.methods.values():
                runtime.block(ServiceBlock).receive_with(method, Receiver(_refuse_message, _refuse_message))

    async def run(self) -> None:
        for schedule in self.runtime.app.declared(Schedule).values():
            is_for_the_centre = schedule._starts_runs or isinstance(schedule.function, Transactional)
            if not is_for_the_centre:
                run_locally(schedule, self.runtime, self._ticking)

    async def retire(self) -> None:
        await self._ticking.stop()

    async def leave(self) -> None:
        await self._ticking.stop()
        if self._opened:
            await self.edge._stop()

    async def close(self) -> None:
        await self._ticking.stop()
        await self._background.stop()
        if self._opened:
            await self.edge.sleep()
        if self._route is not None:
            await self._route.close()
        await self.disk.storage.close()

    def status(self) -> Mapping[str, object]:
        status = self.edge.status()
        facts = msgspec.structs.asdict(status)
        del facts["problem"], facts["synced_at"]
        facts["centre"] = status.centre or "(offline)"
        if status.problem:
            facts["warning"] = status.problem
        return facts

    def collect(self) -> Iterable[Family]:
        status = self.edge.status()
        yield from Traffic(status.bytes_sent, status.bytes_received).families(connections=bool(status.centre))
        yield gauge(
            "coterie_edge_pending_keys",
            "Keys with changes that have not reached the centre.",
            status.pending_keys,
        )


class _NoStore(CentreOnly):
    def __init__(self, guarantees: object) -> None:
        super().__init__("the data in the app's engine")
        self.guarantees = guarantees


def _refuse_message(*_: object) -> NoReturn:
    """Reject an actor message that was sent to this edge, because actors run only in the centre."""
    raise Unsupported("an edge node hosts no actors", hint="call the centre instead")
