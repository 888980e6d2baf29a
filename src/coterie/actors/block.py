"""The block that hosts actors on a node and routes calls to them."""

import asyncio
import heapq
import itertools
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from coterie import NodeConfig
from coterie._core.cluster.members import EventKind, MemberEvent
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.codec.hooks import UNREADABLE
from coterie._core.concurrency.background import Background, cancel_and_wait
from coterie._core.effects.stalls import StalledWork
from coterie._core.kernel.channels import Channels
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.requirement import Requirement
from coterie._core.kernel.runtime import Runtime
from coterie._core.node.extensions import Extension
from coterie._core.ports.context import CURRENT, Call
from coterie._core.ports.store import Entry
from coterie._core.ports.usage import Usage
from coterie._core.storage.reading import follow
from coterie._core.telemetry.metrics import Counter, Family, gauges
from coterie._ops.doctor.checks import DoctorCheck, Finding
from coterie._ops.doctor.diagnosis import Facts
from coterie.errors import NotFound, NotRunning
from coterie.events.partitions.groups import Groups, Unit
from coterie.peers import PeersBlock
from coterie.services import ServiceBlock, ServiceSettings
from coterie.services.calling.binding import ServiceBinding
from coterie.services.serving.dispatch import Receiver
from coterie.services.spec import MethodSpec, names_in

from .client import ActorRemote
from .deadlocks import DeadlockDetector
from .doctor import CHECKS, actor_findings
from .host import ActorHost
from .node_requests import ACTIVATIONS, ACTORS, EDITED, ActiveActor, NodeActors
from .placement import CAN_READ, Placement
from .records import PARTITIONS, group_keys
from .resources import Resources
from .spec import KEY, ActorSpec

_HANDOVER_S = 2.0
"""How long a closed partition waits for its last turns. Slower turns run again on the new owner."""


class ActorBlock(Extension):
    """Connects actor clients in any process and, on a node, also hosts a share of the actors."""

    name = "actors"
    uses: ClassVar[tuple[type[Extension], ...]] = (PeersBlock,)
    order = 70
    commands: ClassVar[tuple[str, ...]] = ("coterie.actors.admin", "coterie.actors.cli")
    console: ClassVar[Path] = Path(__file__).with_name("console")
    checks: ClassVar[Mapping[str, DoctorCheck]] = CHECKS

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.services: ServiceBlock = runtime.block(ServiceBlock)
        self.hosts: dict[str, ActorHost] = {}
        self.channels: Channels = Channels(runtime.ports.wire)
        """Connections to other nodes.

        They are not shared with services, because this block closes a channel when the remote node loses its
        lease.
        """
        self.detector: DeadlockDetector = DeadlockDetector(runtime)
        self._numbers = itertools.count()
        self.events: Counter = Counter(
            "coterie_actor_events_total",
            "Events of actors: activated; passivated as idle, evicted, moved or failed; duplicate, cycle, "
            "overloaded, reminded, reminder_failed, resumed, diverged, parked.",
            ("actor", "event"),
        )
        self._groups: Groups | None = None
        self._background = Background(runtime.ports.entropy.random)
        specs = runtime.app.declared(ActorSpec).values()
        self._placements = {spec: Placement(runtime, spec) for spec in specs}
        self._remotes = {
            spec: ActorRemote(
                self.services,
                spec,
                placement,
                channels=self.channels,
                engine_route=self.services.engine_route,
                new_id=self.new_id,
            )
            for spec, placement in self._placements.items()
        }
        for spec, remote in self._remotes.items():
            self.services.send_with(spec._service, remote.send)
        ACTORS.answer(runtime, lambda _: self.summary())
        EDITED.answer(runtime, self._on_edited)
        CAN_READ.answer(runtime, self._can_read)
        ACTIVATIONS.answer(runtime, self._activations)

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        for spec in app.declared(ActorSpec).values():
            yield Requirement(what=f"{spec} of the app {app.name!r}", several_keys=True)

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        kept = f"{app}/actor/reply/", f"{app}/actor/step/"
        return config.of(ServiceSettings).replies_s if entry.key.startswith(kept) else 0.0

    async def open(self) -> None:
        runtime = self.runtime
        membership = self.runtime.block(MembershipBlock)
        membership.followers.append(self._disconnect_departed)
        for spec, placement in self._placements.items():
            watch = partial(follow, runtime.ports.store, spec._keys.owners, placement.apply)
            self._background.run(f"the placement of {spec}", watch)
            if runtime.node:
                self.hosts[spec.name] = self._host(spec, placement)
            host = self.hosts.get(spec.name)
            binding = runtime.bindings[ServiceBinding, spec._service]
            forward = partial(_forward, self._remotes[spec], binding)
            for name, method in spec._service.methods.items():
                receive = _no_host if host is None else host.receiver(spec._method(name))
                self.services.receive_with(method, Receiver(receive, forward))

    def _host(self, spec: ActorSpec, placement: Placement) -> ActorHost:
        """Create the host for one actor type."""
        runtime = self.runtime
        resources = Resources(
            runtime,
            spec,
            store=runtime.ports.store,
            placement=placement,
            events=self.events,
            new_id=self.new_id,
        )
        # Export the counter at 0, so that an alert on its increase notices the first parked message.
        self.events.add((spec.name, "parked"), 0)
        return ActorHost(resources, self.detector)

    def new_id(self) -> str:
        """Return a message id that is unique across the cluster."""
        return f"{self.runtime.id}{next(self._numbers)}"

    def _disconnect_departed(self, event: MemberEvent) -> None:
        """Fail the calls that are waiting for a frozen node, so that they are resent to the next owner."""
        if event.kind is EventKind.LEFT and event.member.address in self.channels:
            self.channels.drop(event.member.address)

    async def prepare(self) -> None:
        runtime = self.runtime
        units = {}
        for host in self.hosts.values():
            unit = host.spec._keys.unit
            units[unit] = Unit(unit, PARTITIONS, host.take, _HANDOVER_S)
        runtime.units += tuple(units)
        self._groups = Groups(runtime, group_keys(runtime.app.name), units)

    async def run(self) -> None:
        assert self._groups is not None  # noqa: S101 - the node is prepared
        await self._groups.start()
        self._background.run("finding deadlocks of actors", self.detector.run)
        for host in self.hosts.values():
            self._background.run(f"passivating {host.spec}", host.keep_sweeping)

    async def retire(self) -> None:
        """Hand the partitions over to other nodes.

        The last node retains its partitions until it has answered the calls that it accepted.
        """
        nodes: set[str] = set()
        for name in self.hosts:
            nodes.update(each.node for each in self.services.directory.endpoints(name))
        if self._groups is not None and nodes - {self.runtime.id}:
            await self._groups.retire(_HANDOVER_S)

    async def drain(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(max(timeout_s / 2, timeout_s - 2 * _HANDOVER_S)):
                while self.services.pending:  # noqa: ASYNC110 - it is bounded
                    await asyncio.sleep(0.01)
        if self._groups is not None:  # A new node must not wait for this one, whose tasks may go on for long.
            await self._groups.retire(_HANDOVER_S)
        await self.leave()
        tasks = self._tasks()
        if tasks:
            await asyncio.wait(tasks, timeout=timeout_s)

    async def leave(self) -> None:
        """Stop handling messages before the node revokes its lease."""
        if self._groups is not None:
            await self._groups.close()
        for host in self.hosts.values():
            for partition in tuple(host.partitions.values()):
                partition.close()

    async def close(self) -> None:
        await self.leave()
        await self._background.stop()
        await cancel_and_wait(self._tasks())
        await self.channels.close()

    def _tasks(self) -> list[asyncio.Task[None]]:
        tasks: list[asyncio.Task[None]] = []
        for host in self.hosts.values():
            tasks += host.resources.tasks
        return tasks

    def summary(self) -> dict[str, NodeActors]:
        """Return statistics of the actors on this node, by actor type."""
        return {
            name: NodeActors(
                self.runtime.name,
                len(host.partitions),
                len(host.active),
                round(host.rate, 1),
                sum(len(each.reminders.failing) for each in host.partitions.values()),
                len(host.hot),
            )
            for name, host in self.hosts.items()
        }

    def _activations(self, wanted: tuple[str, str, int]) -> list[ActiveActor]:
        """Return the busiest activations, given a type, a key and a limit. An empty string matches all."""
        name, key, limit = wanted
        found = []
        for host in self.hosts.values():
            if name in {"", host.spec.name}:
                found += self._busiest(host, key, limit)
        return found

    def _busiest(self, host: ActorHost, key: str, limit: int) -> list[ActiveActor]:
        hot = set(host.hot)
        matching = (each for each in host.active.values() if key in {"", each.actor.key})
        busiest = heapq.nlargest(limit, matching, key=lambda each: (each in hot, each.rate, each.actor.key))
        return [
            ActiveActor(
                type=host.spec.name,
                key=each.actor.key,
                node=self.runtime.name,
                partition=each.actor.partition.owner.partition,
                messages_per_s=round(each.rate, 1),
                waiting=each.pending,
                hot=each in hot,
            )
            for each in busiest
        ]

    def _can_read(self, call: tuple[str, str, bytes]) -> bool:
        """Return whether this version can decode a message or reminder, given its type, target and body."""
        name, target, body = call
        try:
            host = self.hosts[name]
            method = host.spec._method_at(target)
            spec = method.spec
            if KEY in names_in(target):
                spec = host.spec._service.methods[method.name]
            spec.decoder(target)(body)
        except (*UNREADABLE, KeyError, NotFound):
            return False
        return True

    def _on_edited(self, stored: str) -> None:
        """Discard cached data about a state or a reminder that an operator has edited in the Store."""
        for host in self.hosts.values():
            activation = host.active.get(stored.removeprefix(host.spec._keys.states))
            if activation is not None and activation.actor.state_key == stored:
                activation.reload()
            for number, partition in host.partitions.items():
                if stored.startswith(host.spec._keys.reminders_in(number)):
                    partition.reminders.failing.pop(stored, None)
                    partition.owned.schedule.add(stored, 0.0)

    def queues(self) -> Iterable[Usage]:
        for name, host in self.hosts.items():
            yield Usage(
                "actor_mailbox", name, max((each.pending for each in host.hot), default=0), host.spec.mailbox
            )

    def _stalled(self) -> Iterable[StalledWork]:
        for host in self.hosts.values():
            for partition in host.partitions.values():
                yield from filter(None, partition.reminders.failing.values())

    def collect(self) -> Iterable[Family]:
        yield self.events.family()
        by_type = self._by_type
        yield gauges(
            "coterie_actor_partitions", "Partitions that this node owns.", ("actor",), by_type("partitions")
        )
        yield gauges("coterie_actors_active", "Actors in this node's memory.", ("actor",), by_type("active"))
        yield gauges(
            "coterie_actors_hot", "Actors with a high load or a backlog.", ("actor",), by_type("hot")
        )
        yield gauges(
            "coterie_actor_reminders_failing",
            "Reminders whose last attempt failed.",
            ("actor",),
            by_type("failing_reminders"),
        )

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        return await actor_findings(self.runtime, facts)

    def _by_type(self, field: str) -> dict[tuple[str, ...], float]:
        return {(name,): getattr(each, field) for name, each in self.summary().items()}

    def status(self) -> Mapping[str, Any]:
        """Return the totals of all actor types."""
        fields = ("partitions", "active", "hot", "failing_reminders")
        return {field: sum(self._by_type(field).values()) for field in fields}


async def _no_host(*_: object) -> bytes:
    raise NotRunning("this process hosts no actors, because it is not a member of the cluster")


async def _forward(
    remote: ActorRemote,
    binding: ServiceBinding,
    method: MethodSpec,
    arguments: tuple[object, ...],
    here: Call,
) -> object:
    """Send a call that came over HTTP to its actor."""
    here.key = None if here.metadata is None else here.metadata.idempotency_key
    CURRENT.set(here)
    assert here.deadline is not None  # noqa: S101 - the gateway sets one
    return await remote.send(binding.plans[method.name], (), method.given(arguments), here, here.deadline)
