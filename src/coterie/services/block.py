"""The block that hosts an app's services on a node and connects the clients of those services."""

import asyncio
import copy
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from coterie import NodeConfig
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Runtime
from coterie._core.node.extensions import Extension
from coterie._core.ports.store import Entry
from coterie._core.ports.usage import Usage
from coterie._core.telemetry.failures import RECENT_S
from coterie._core.telemetry.metrics import Family
from coterie._core.telemetry.red import Key, Reading, WorkKind
from coterie._ops.doctor.checks import DoctorCheck, Finding
from coterie._ops.doctor.diagnosis import Facts
from coterie._ops.http.app import Gateway, Route
from coterie._ops.http.server import HttpListener
from coterie.errors import InvalidConfiguration
from coterie.peers import PeersBlock

from .apps.providers import variables_of
from .apps.route import ProviderRoute
from .apps.transports import Transports
from .calling.binding import Send, ServiceBinding
from .calling.clients import ClientSpec
from .calling.engine_route import EngineRoute
from .calling.fallbacks import Fallbacks
from .calling.plans import Plans
from .calling.routing import Router
from .catalog import ServiceCatalog, services_of
from .directory import OFFER, Offer, ServiceDirectory
from .grpc import needs_extra
from .http.routes import ServiceRoutes
from .http.versions import offer_methods
from .http.workflows import served_services
from .ops.doctor import CHECKS, TROUBLE, policy_findings
from .policies import policy_of
from .resilience import Limiter
from .resilience.events import PolicyEvents
from .serving.dispatch import CallDispatcher, Receiver
from .serving.replies import Replies, is_retained
from .settings import ServiceSettings
from .spec import MethodSpec, ServiceSpec
from .telemetry.observed import ObservedBinding, ObservedDispatcher
from .telemetry.statistics import CALLS, PEER_CALLS

BREAKERS = NodeRequest[None, list[tuple[str, str, str]]]("breakers")
_STREAM_GRACE_S = 5.0
"""How long a draining node lets open streams continue before it closes them."""


class ServiceBlock(Extension):
    """Connects service clients in any process and, on a node, also hosts the app's services."""

    name = "services"
    uses: ClassVar[tuple[type[Extension], ...]] = (PeersBlock,)
    order = 30
    settings: ClassVar[type[ServiceSettings]] = ServiceSettings
    commands: ClassVar[tuple[str, ...]] = tuple(
        f"{__package__}.ops.{each}" for each in ("admin", "cli.call", "cli.proto")
    )
    console: ClassVar[Path] = Path(__file__).with_name("console")
    checks: ClassVar[Mapping[str, DoctorCheck]] = CHECKS
    work: ClassVar[tuple[WorkKind, ...]] = (CALLS, PEER_CALLS)
    serves_without_a_node = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.catalog: ServiceCatalog = services_of(runtime.app)
        self._settings = runtime.config.of(ServiceSettings)
        membership = runtime.block(MembershipBlock)
        self.engine_route: EngineRoute = EngineRoute(runtime)
        self.transports: Transports = Transports(runtime)
        self.directory: ServiceDirectory = ServiceDirectory(
            membership.membership, lambda: membership.suspected, self.engine_route.address_of
        )
        membership.on_change.append(self.directory.refresh)
        self.dispatcher: CallDispatcher | None = None
        """Handles incoming calls. None in a client-only process, and until the node has been prepared."""
        self.replies: Replies = Replies(
            runtime.ports.store,
            f"{runtime.app.name}/reply/",
            membership=membership.membership,
            errors=runtime.app._errors,
            clock=runtime.ports.clock,
            entropy=runtime.ports.entropy,
            retention_s=self._settings.replies_s,
            claim_s=runtime.lease_s,
            count_failovers=runtime.ports.count_failovers,
            payload_hook=runtime.app._payload_hook,
        )
        self._events = PolicyEvents(self.catalog.listeners, runtime.ports.clock.monotonic)
        self._bindings: list[ServiceBinding] = []
        self._plans: list[tuple[ClientSpec, Plans]] = []
        self._senders: dict[ServiceSpec, Send] = {}
        self._routes: dict[str, object] = {}
        self._receivers: dict[str, Receiver] = {}
        self._cutoff: asyncio.TimerHandle | None = None
        self._instances = AsyncExitStack()
        runtime.bindings[ServiceSettings] = self._settings
        runtime.bindings[ServiceDirectory] = self.directory
        runtime.bindings[PolicyEvents] = self._events
        runtime.bindings[Fallbacks] = Fallbacks(runtime.ports.clock, self._events.emit, runtime.failures)
        TROUBLE.answer(runtime, lambda _: self._events.trouble(RECENT_S))
        BREAKERS.answer(runtime, lambda _: self._tripped_breakers())

    def send_with(self, service: ServiceSpec, send: Send) -> None:
        """Route the calls to `service` through the function `send`, instead of the default transport.

        Call this before the node's extensions are opened.
        """
        self._senders[service] = send

    def route_with(self, service: str, route: object) -> None:
        """Send the calls to a service out of this cluster. Call this before the extensions are opened.

        `route` is both the directory and the channels, as a `ProviderRoute` is.
        """
        self._routes[service] = route

    def receive_with(self, method: MethodSpec, receiver: Receiver) -> None:
        """Let another block handle a method's incoming calls. Call this before the blocks are prepared."""
        self._receivers[method.target] = receiver

    def _tripped_breakers(self) -> list[tuple[str, str, str]]:
        clients = (self.runtime.bindings[ServiceBinding, each] for each in self._clients())
        return [each for binding in clients for each in binding.tripped()]

    def _clients(self) -> list[ServiceSpec | ClientSpec]:
        app = self.catalog
        return list(dict.fromkeys((*app.services.values(), *app.clients.values(), *app.tuned)))

    @classmethod
    def configure(cls, app: Declarations, config: NodeConfig) -> NodeConfig:
        settings = config.of(ServiceSettings)
        if settings.grpc != "off" and config.http == "off":
            raise InvalidConfiguration(
                "the setting grpc requires the HTTP gateway, but the setting http is off",
                hint="--http 127.0.0.1:0 keeps it to this host",
            )
        return config

    @classmethod
    def variables(cls, app: Declarations) -> Iterable[str]:
        return [name for provider in services_of(app).providers for name in variables_of(provider.app)]

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        prefix = f"{app}/reply/"
        kept = entry.key.startswith(prefix) and is_retained(entry.key[len(prefix) :], entry.value)
        return config.of(ServiceSettings).replies_s if kept else 0.0

    async def open(self) -> None:
        self.transports.check(self.catalog.providers)
        for each in self._clients():
            client = each if isinstance(each, ClientSpec) else ClientSpec(service=each)
            self.runtime.bindings[ServiceBinding, each] = self._binding(client)

    def _binding(self, client: ClientSpec) -> ServiceBinding:
        runtime = self.runtime
        spec = client.service
        operations = runtime.operations
        delegate = self._senders.get(spec)
        plans = Plans(
            spec,
            lambda method: policy_of(spec, method, client=client.policy, app=self.catalog.policy),
            timeout_s=runtime.timeout_s,
            new_balancer=lambda: copy.deepcopy(client.balancer),
            key=client.key,
            listener=self._events.emit,
            attempts=bool(self.catalog.listeners),
            deduplicated=delegate is not None,
        )
        self._plans.append((client, plans))
        options: dict[str, Any] = {
            "directory": self.directory,
            "channels": runtime.channels,
            "errors": runtime.app._errors,
            "entropy": runtime.ports.entropy,
            "delegate": delegate,
            "is_balanced": client.balancer is not None,
        }
        route = self._routes.get(spec.name)
        if client.provider is not None:
            transport = partial(self.transports.to, client.provider)
            route = ProviderRoute(client.provider.app, spec, transport, runtime.app._errors)
            options["provider"] = client.provider.app
        if route is not None:
            options |= {"directory": route, "channels": route, "is_foreign": True}
        if operations.observed("call"):
            binding: ServiceBinding = ObservedBinding(spec, plans, operations=operations, **options)
        else:
            binding = ServiceBinding(spec, plans, **options)
        # A foreign service may share its name with a local service, and must never be called in process.
        if route is None:
            self._bindings.append(binding)
        return binding

    async def prepare(self) -> None:
        runtime = self.runtime
        services = self.catalog.services
        instances = {name: await self._instance(spec) for name, spec in services.items()}
        observed = runtime.operations.observed("serve") or runtime.operations.is_restricted
        dispatcher_class = ObservedDispatcher if observed else CallDispatcher
        self.dispatcher = dispatcher_class(
            runtime.name,
            services,
            instances,
            bindings=runtime.bindings,
            errors=runtime.app._errors,
            clock=runtime.ports.clock,
            replies=self.replies,
            operations=runtime.operations,
            admission=self.catalog.admission,
            listener=self._events.emit,
            receivers=self._receivers,
            failures=runtime.failures,
        )
        runtime.bindings[CallDispatcher] = self.dispatcher
        for binding in self._bindings:
            if binding.spec.name in instances:
                binding.host(self.dispatcher)
        if runtime.node:
            runtime.block(PeersBlock).fallback = self.dispatcher.handlers()
            self.engine_route.serve(self.dispatcher.handlers())
            OFFER.make(runtime, Offer(tuple(sorted(services)), offer_methods(runtime, services)))

    def routes(self, gateway: Gateway) -> Mapping[str, Route]:
        served = ServiceRoutes(self.runtime, gateway)
        return {path: Route(answer) for path, answer in served.handlers().items()}

    def listeners(self, gateway: Gateway) -> Mapping[str, HttpListener]:
        if self._settings.grpc == "off":
            return {}
        with needs_extra():
            from .grpc.server import GrpcServer
        services = served_services(self.runtime.app, self.runtime.config)
        return {"grpc": GrpcServer(self.runtime.app.name, services.values(), gateway, self._settings.grpc)}

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        return await policy_findings(self.runtime, facts)

    async def _instance(self, spec: ServiceSpec) -> object:
        instance: object = spec.cls()
        if isinstance(instance, AbstractAsyncContextManager):
            await self._instances.enter_async_context(instance)
        return instance

    @property
    def calls(self) -> int:
        return 0 if self.dispatcher is None else self.dispatcher.calls

    @property
    def pending(self) -> int:
        """The number of incoming calls that are in progress on this node."""
        return 0 if self.dispatcher is None else self.dispatcher.pending

    async def drain(self, timeout_s: float) -> None:
        monotonic = self.runtime.ports.clock.monotonic
        deadline = monotonic() + timeout_s
        if self.dispatcher is not None:
            grace_s = min(_STREAM_GRACE_S, timeout_s / 2)
            self._cutoff = asyncio.get_running_loop().call_later(grace_s, self.dispatcher.cutoff.end)
        if self.runtime.node:  # Wait for the last calls, because they may still store replies.
            await self.runtime.block(PeersBlock).drained.wait()
        await self.replies.drain(max(0.0, deadline - monotonic()))

    async def leave(self) -> None:
        await self.replies.release()

    async def close(self) -> None:
        if self._cutoff is not None:
            self._cutoff.cancel()
        await self.replies.close()
        await self._instances.aclose()
        await self.transports.close()

    def readings(self) -> Iterable[tuple[Key, Reading]]:
        if self.dispatcher is not None:
            for target, each in self.dispatcher.statistics.items():
                yield (CALLS.name, target.rpartition(".")[0], target), each.reading(each.pending)
        members = self.runtime.block(MembershipBlock).members
        names = {self.engine_route.address_of(member): member.name for member in members}
        for client, plans in self._plans:
            for router in plans.parts(Router):
                for address, reading in router.readings():
                    # The address of another app is its name.
                    if address in names or client.provider is not None:
                        yield (PEER_CALLS.name, client.service.name, names.get(address, address)), reading

    def queues(self) -> Iterable[Usage]:
        if self.dispatcher is not None:
            for name, limiter in self.dispatcher.limiters.items():
                yield from limiter._usage("server", name)
        for client, plans in self._plans:
            for limiter in plans.parts(Limiter):
                yield from limiter._usage("client", client.service.name)

    def collect(self) -> Iterable[Family]:
        if self.dispatcher is not None:
            yield from self.dispatcher.collect()
        yield self._events.counter.family()
        yield self.replies.events.family()
