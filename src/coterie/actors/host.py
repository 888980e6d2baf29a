"""`ActorHost`: the partitions and the activations of one actor type on a node."""

import asyncio
import functools
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from typing import Any, NoReturn

from coterie._core.ports.context import CURRENT
from coterie.errors import InvalidArgument, Overloaded
from coterie.events.partitions.groups import Ownership

from .activation import Activation
from .deadlocks import DeadlockDetector
from .records import Moved, derived_id, partition_of
from .reminders import Reminders
from .resources import Resources
from .spec import ActorMethod, ActorSpec
from .stored import OwnedPartition, StoredActor
from .turns import Turn

_SWEEP_S = 2.0
_POLL_S = 0.005
_LONG_TURN_S = 10.0
"""How long a partition that should move stays open for a turn that was already running."""
_EVICTION_TRIES = 1000
_HOT_PER_S = 100
_HOT_SHARE = 0.25
_HOT_WAITING = 32


class Partition:
    """The activations and reminders of a partition that this node owns.

    `Groups` runs it as a worker for as long as the node is the owner. Closing it calls `on_closed`.
    """

    def __init__(self, owned: OwnedPartition, reminders: Reminders, on_closed: Callable[[], object]) -> None:
        self.owned: OwnedPartition = owned
        self.reminders: Reminders = reminders
        self.active: dict[str, Activation] = {}
        self.leaving: set[str] = set()
        """The keys of the actors whose running turns delay the partition's handover to another node.

        These actors must not be activated here again.
        """
        self._on_closed = on_closed

    async def run(self) -> None:
        try:
            await self.reminders.run()
        except asyncio.CancelledError:
            self.close()
            raise

    async def finish(self, within_s: float) -> None:
        """Wait for the running turns, and then close the partition so that another node can take it.

        Other actors keep working during the wait, because the running turns may call them.
        """
        time = asyncio.get_running_loop().time
        running = {each: each.mailbox.holder for each in self.active.values() if each.mailbox.holder}
        for activation in running:
            activation.reload()
        until = time() + _LONG_TURN_S
        while time() < until:
            running = {each: turn for each, turn in running.items() if each.mailbox.holder is turn}
            if not running:
                break
            self.leaving = {activation.actor.key for activation in running}
            await asyncio.sleep(_POLL_S)
        busy = [each for each in self.active.values() if each.busy]
        until = time() + within_s
        self.close()
        while time() < until and (busy := [each for each in busy if each.busy]):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    def close(self) -> None:
        """Passivate all actors of the partition. Running turns can commit until it is released."""
        if not self.owned.closed:
            self.owned.close()
            self._on_closed()
            for activation in tuple(self.active.values()):
                activation.passivate("moved")


class ActorHost:
    """Delivers messages to the actors of one type, and activates and passivates them."""

    def __init__(self, resources: Resources, detector: DeadlockDetector) -> None:
        self.resources: Resources = resources
        self.spec: ActorSpec = resources.spec
        self.partitions: dict[int, Partition] = {}
        self.active: OrderedDict[str, Activation] = OrderedDict()
        self.rate: float = 0.0
        """The messages per second to all actors of this host, as measured by the last `sweep`."""
        self.hot: list[Activation] = []
        self._detector = detector
        self._node = resources.runtime.name
        self._observed = resources.runtime.operations.observed("message")

    def take(self, owner: Ownership) -> Partition:
        """Begin to host a partition that this node has come to own."""
        number = owner.partition
        owned = OwnedPartition(owner, self.resources.runtime)
        former = self.partitions.get(number)
        if former is not None:
            former.close()
        reminders = Reminders(self.resources, owned, self.activation_for_message)
        self.partitions[number] = Partition(owned, reminders, lambda: self.partitions.pop(number))
        return self.partitions[number]

    def receiver(self, method: ActorMethod) -> Callable[..., Coroutine[Any, Any, bytes]]:
        """Return the handler for calls of `method`.

        It returns the encoded reply, or raises `Moved` on the wrong node.
        """
        spec = self.spec

        def receive(key: str, *arguments: object) -> Coroutine[Any, Any, bytes]:
            here = CURRENT.get()
            metadata = here.metadata
            if metadata is None or metadata.message is None:
                raise InvalidArgument(f"{spec.name} is an actor, so it cannot be called as a service")
            activation = self.activation_for_message(key)
            turn = Turn(
                activation.actor,
                method,
                arguments,
                metadata.message,
                metadata.callers,
                not metadata.retry,
                method.deduplicated,
            )
            if metadata.idempotency_key is not None:
                who = None if metadata.principal is None else metadata.principal.identity
                turn.id = derived_id(method.spec.target, key, who, metadata.idempotency_key)
                if metadata.caller is not None and metadata.caller.prefix:  # The key comes from a journal.
                    turn.is_first_attempt = turn.is_first_attempt and not metadata.caller.resent
                    turn.stores_reply = True
                else:
                    turn.is_first_attempt = False
                    turn.digest = method.spec.digest(arguments)
            turn.caller = metadata.caller
            if self._observed:
                return activation.run_observed(turn, here)
            return activation.run(turn, here)

        return receive

    def activation_for_message(self, key: str) -> Activation:
        """Count a message to an actor, and return its activation. Raises `Moved` on the wrong node."""
        activation = self.active.get(key)
        if activation is None:
            activation = self._activate(key)
        activation.messages += 1
        return activation

    def _activate(self, key: str) -> Activation:
        """Return a new activation. Its first turn loads the state."""
        partition = self.partitions.get(partition_of(key))
        if partition is None or not partition.owned.is_owned() or key in partition.leaving:
            raise Moved(f"{self._node} does not own the partition of {self.spec.name}[{key}]")
        if len(self.active) >= self.spec.max_active:
            self._evict()
        actor = StoredActor(self.resources, partition.owned, key)
        activation = Activation(actor, self._detector, functools.partial(self._remove, partition))
        self.active[key] = activation
        partition.active[key] = activation
        return activation

    def _remove(self, partition: Partition, activation: Activation) -> None:
        del self.active[activation.actor.key]
        del partition.active[activation.actor.key]

    def _evict(self) -> None:
        """Passivate the oldest activation that has nothing to do."""
        for _ in range(min(len(self.active), _EVICTION_TRIES)):
            oldest = next(iter(self.active.values()))
            if not oldest.busy:
                oldest.passivate("evicted")
                return
            self.active.move_to_end(oldest.actor.key)
        self.resources.count("overloaded")
        raise Overloaded(
            f"{self._node} has {len(self.active)} busy actors of the type {self.spec.name}",
            hint="add nodes, or raise @actor(app, max_active=...)",
            retry_after_s=0.05,
        )

    async def keep_sweeping(self) -> NoReturn:
        """Measure the load of each activation, and passivate the idle ones."""
        while True:
            began = self.resources.loop.time()
            await asyncio.sleep(min(_SWEEP_S, max(0.01, self.spec.idle_s / 2)))
            self.sweep(self.resources.loop.time() - began)

    def sweep(self, elapsed_s: float) -> None:
        """Compute the rates of the last `elapsed_s` seconds, find the hot actors, and passivate idle ones."""
        busy = []
        idle = []
        for each in self.active.values():
            each.rate = each.messages / elapsed_s
            each.messages = 0
            each.idle_s = 0.0 if each.rate else each.idle_s + elapsed_s
            if each.rate or each.pending:
                busy.append(each)
            elif each.idle_s >= self.spec.idle_s and not each.busy:
                idle.append(each)
        for each in idle:
            each.passivate("idle")
        for each in busy:
            self.active.move_to_end(each.actor.key)
        self.rate = sum(each.rate for each in busy)
        threshold = max(_HOT_PER_S, _HOT_SHARE * self.rate)
        self.hot = [
            each for each in busy if each.rate >= threshold or len(each.mailbox.waiting) >= _HOT_WAITING
        ]
