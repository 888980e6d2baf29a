"""Services as a node runs them: it hosts those of the app, and has a client for each."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any, cast

import msgspec

from coterie._core.kernel import Block, Kind, NodeConfig, Observer, PolicyEvent, PolicyEventKind, Runtime
from coterie._core.kernel.detection import DetectionBlock
from coterie._core.kernel.membership import MemberDirectory, MembershipBlock
from coterie._core.kernel.questions import Question
from coterie._core.kernel.settings.addresses import advertised
from coterie._core.kernel.telemetry import Counter, Family, Key, Reading
from coterie._core.ports.store import Entry
from coterie._core.ports.usage import Usage, queues_of
from coterie._core.ports.wire import Listener
from .resilience import Balancer, Limiter, Local
from .binding import Send, ServiceBinding
from .client import ClientSpec
from .contracts import Gatekeeper, Route
from .declarations import ServiceDeclarations
from .dispatch import Dispatcher, Receiver
from .fallbacks import Fallbacks
from .observed import ObservedBinding, ObservedDispatcher
from .plans import Plans
from .policies import policy_of
from .replies import Replies, is_retained
from .routing import Router
from .spec import MethodSpec, ServiceSpec
from .versions import offer_methods

__all__ = ["BREAKERS", "PolicyMetrics", "ServiceBlock"]

BREAKERS = Question[None, list[tuple[str, str, str]]]("breakers")
_STREAM_GRACE_S = 5.0
"""How long a draining node lets streams run before it ends them."""


class PolicyMetrics(Observer):
    """Counts the events of policies."""

    kinds: frozenset[Kind] = frozenset()

    def __init__(self) -> None:
        self.events: Counter = Counter(
            "coterie_policy_events_total",
            "Events of policies: retry, open, shed and so on.",
            ("name", "event"),
        )

    def event(self, event: PolicyEvent) -> None:
        if event.kind is not PolicyEventKind.ATTEMPT:
            self.events.add((event.name, event.kind.value))


class ServiceBlock(Block):
    """Makes the clients of services work and, on a node, runs the services."""

    name = "services"
    serves_without_a_node = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.app: ServiceDeclarations = cast("ServiceDeclarations", runtime.app)
        self.dispatcher: Dispatcher | None = None
        """Answers calls to this node; None in a process that only calls, and before the node is prepared."""
        self.replies: Replies = Replies(
            runtime.ports.store,
            f"{runtime.app.name}/reply/",
            membership=runtime.block(MembershipBlock).membership,
            errors=self.app.errors,
            clock=runtime.ports.clock,
            entropy=runtime.ports.entropy,
            retention_s=runtime.config.replies_s,
            claim_s=runtime.lease_s,
            payload_hook=runtime.app.payload_hook,
        )
        self.metrics: PolicyMetrics = runtime.operations.observe(PolicyMetrics())
        self._bindings: list[ServiceBinding] = []
        self._plans: list[tuple[ClientSpec, Plans]] = []
        self._senders: dict[ServiceSpec, Send] = {}
        self._receivers: dict[str, Receiver] = {}
        self._listener: Listener | None = None
        self._cutoff: asyncio.TimerHandle | None = None
        self._instances = AsyncExitStack()
        runtime.bindings[NodeConfig] = runtime.config
        runtime.bindings[Fallbacks] = Fallbacks(runtime.ports.clock, runtime.operations.event)
        BREAKERS.answer(runtime, lambda _: self._tripped())

    def send_with(self, service: ServiceSpec, send: Send) -> None:
        """Let another block deliver the calls to a service. Call it before the blocks are opened."""
        self._senders[service] = send

    def receive_with(self, method: MethodSpec, receiver: Receiver) -> None:
        """Let another block answer a method. Call it before the blocks are prepared."""
        self._receivers[method.target] = receiver

    def _tripped(self) -> list[tuple[str, str, str]]:
        clients = (self.runtime.bindings[ServiceBinding, each] for each in self._clients())
        return [each for binding in clients for each in binding.tripped()]

    def _clients(self) -> list[ServiceSpec | ClientSpec]:
        app = self.app
        return list(dict.fromkeys((*app.services.values(), *app.clients.values(), *app.tuned)))

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        prefix = f"{app}/reply/"
        kept = entry.key.startswith(prefix) and is_retained(entry.key[len(prefix) :], entry.value)
        return config.replies_s if kept else 0.0

    async def open(self) -> None:
        for each in self._clients():
            client = each if isinstance(each, ClientSpec) else ClientSpec(service=each)
            self.runtime.bindings[ServiceBinding, each] = self._binding(client)

    def _binding(self, client: ClientSpec) -> ServiceBinding:
        runtime, spec = self.runtime, client.service
        operations, delegate = runtime.operations, self._senders.get(spec)
        plans = Plans(
            spec,
            lambda method: policy_of(spec, method, client=client.policy, app=self.app.policy),
            timeout_s=runtime.timeout_s,
            new_balancer=lambda: _with_zone(copy.deepcopy(client.balancer), runtime.config.zone),
            key=client.key,
            listener=operations.event,
            attempts=operations.attempts,
            deduplicated=delegate is not None,
        )
        self._plans.append((client, plans))
        options: dict[str, Any] = {
            "directory": runtime.bindings[MemberDirectory],
            "channels": runtime.channels,
            "errors": self.app.errors,
            "entropy": runtime.ports.entropy,
            "delegate": delegate,
            "is_balanced": client.balancer is not None,
        }
        route = (
            runtime.bindings[Route, client] if client.provider else runtime.bindings.get((Route, spec.name))
        )
        if route is not None:
            options |= {"directory": route, "channels": route, "is_foreign": True}
        if operations.observed("call"):
            binding: ServiceBinding = ObservedBinding(spec, plans, operations=operations, **options)
        else:
            binding = ServiceBinding(spec, plans, **options)
        if route is None:  # Another app's service may have the name of one that is hosted here.
            self._bindings.append(binding)
        return binding

    async def prepare(self) -> None:
        runtime, services = self.runtime, self.app.services
        instances = {name: await self._instance(spec) for name, spec in services.items()}
        observed = runtime.operations.observed("serve") or runtime.operations.has_rules
        self.dispatcher = (ObservedDispatcher if observed else Dispatcher)(
            runtime.name,
            services,
            instances,
            bindings=runtime.bindings,
            errors=self.app.errors,
            clock=runtime.ports.clock,
            replies=self.replies,
            operations=runtime.operations,
            admission=self.app.admission,
            answers=runtime.answers,
            receivers=self._receivers,
            failures=runtime.failures,
        )
        for binding in self._bindings:
            if binding.spec.name in instances:
                binding.host(self.dispatcher)
        if not runtime.node:
            return
        handlers = msgspec.structs.replace(
            self.dispatcher.handlers(), datagram=runtime.block(DetectionBlock).datagram
        )
        if (guard := runtime.bindings.get(Gatekeeper)) is not None:
            handlers = guard.guarded(handlers)
        self._listener = await runtime.ports.wire.listen(runtime.config.listen, handlers)
        runtime.address = advertised(self._listener.address, runtime.config.advertise)
        runtime.services = tuple(sorted(services))
        offer_methods(runtime, services)

    async def _instance(self, spec: ServiceSpec) -> object:
        instance: object = spec.cls()
        if isinstance(instance, AbstractAsyncContextManager):
            await self._instances.enter_async_context(instance)
        return instance

    @property
    def pending(self) -> int:
        """How many calls the node is answering."""
        return 0 if self.dispatcher is None else self.dispatcher.pending

    async def drain(self, timeout_s: float) -> None:
        monotonic = self.runtime.ports.clock.monotonic
        deadline = monotonic() + timeout_s
        if self.dispatcher is not None:
            grace_s = min(_STREAM_GRACE_S, timeout_s / 2)
            self._cutoff = asyncio.get_running_loop().call_later(grace_s, self.dispatcher.cutoff.end)
        if self._listener is not None:
            await self._listener.drain(timeout_s)
        await self.replies.drain(max(0.0, deadline - monotonic()))

    async def leave(self) -> None:
        await self.replies.release()

    async def close(self) -> None:
        if self._cutoff is not None:
            self._cutoff.cancel()
        if self._listener is not None:
            await self._listener.close()
        await self.replies.close()
        await self._instances.aclose()

    def readings(self) -> Iterable[tuple[Key, Reading]]:
        if self.dispatcher is not None:
            for target, each in self.dispatcher.statistics.items():
                yield ("method", target.rpartition(".")[0], target), each.reading(each.pending)
        names = {member.address: member.name for member in self.runtime.block(MembershipBlock).members}
        for client, plans in self._plans:
            for router in plans.parts(Router):
                for address, reading in router.readings():
                    # Another app's nodes have no names here.
                    if address in names or client.provider is not None:
                        yield ("peer", client.service.name, names.get(address, address)), reading

    def queues(self) -> Iterable[Usage]:
        yield from queues_of(self._listener)
        if self.dispatcher is not None:
            for name, limiter in self.dispatcher.limiters.items():
                yield from limiter.usage("server", name)
        for client, plans in self._plans:
            for limiter in plans.parts(Limiter):
                yield from limiter.usage("client", client.service.name)

    def collect(self) -> Iterable[Family]:
        if self.dispatcher is not None:
            yield from self.dispatcher.collect()
        yield self.metrics.events.family()
        yield self.replies.events.family()

    def status(self) -> Mapping[str, Any]:
        """Return how many calls the node has answered (`calls`) and is answering now (`pending`)."""
        if self.dispatcher is None:
            return {}
        return {"calls": self.dispatcher.calls, "pending": self.pending}


def _with_zone(balancer: Balancer | None, zone: str) -> Balancer | None:
    """Return the balancer; set the zone of one that needs a zone and has none."""
    if isinstance(balancer, Local) and not balancer.zone:
        return msgspec.structs.replace(balancer, zone=zone)
    return balancer
