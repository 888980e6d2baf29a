"""`Host`: the partitions and the activations of one actor type on a node."""

from __future__ import annotations

import asyncio
import functools
import logging
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

from ...calls.services import ErrorRegistry
from ...errors import InvalidArgument, NotFound, Overloaded
from ...kernel import Retention, Runtime
from ...kernel.partitions.groups import Ownership
from ...ports import Clock, Store, StoreGuarantees
from ...ports.codec import UNREADABLE
from ...ports.context import CURRENT, Call
from ...state.strong.catalog import Catalog
from .activation import Activation
from .placement import Placement
from .records import RETRY_WINDOW_S, Interrupted, Moved, derived_id, partition_of
from .reminders import Reminders
from .spec import ActorSpec, Method
from .turns import Turn

if TYPE_CHECKING:
    from .block import ActorBlock
    from .detector import DeadlockDetector

__all__ = ["Host", "Partition"]

_log = logging.getLogger("coterie.actors")
_SWEEP_S = 2.0
_POLL_S = 0.005
_LONG_TURN_S = 10.0
"""How long a partition that should move stays open for a turn that was already running."""
_EVICTION_TRIES = 1000
_HOT_PER_S, _HOT_SHARE, _HOT_WAITING = 100, 0.25, 32


class Partition:
    """A partition that this node owns: the `Worker` that `Groups` runs."""

    def __init__(self, host: Host, owner: Ownership) -> None:
        self.owner: Ownership = owner
        self.active: dict[str, Activation] = {}
        self.leaving: set[str] = set()
        """The actors whose last turn a handover waits for. They must not be activated here again."""
        self.unfinished: set[str] = set()
        """The actors that may have an unfinished message. Complete once `reminders.scanned` is true."""
        self.reminders: Reminders = Reminders(host, self)
        self._host = host
        self._boottime = host.clock.boottime
        self._valid_until = 0.0
        self._closed = False
        if (former := host.partitions.get(owner.partition)) is not None:
            former.close()
        host.partitions[owner.partition] = self

    def is_owned(self) -> bool:
        """Return whether no other node can own the partition now. Only then may memory answer a read."""
        now = self._boottime()
        if now >= self._valid_until:
            self._valid_until = now + self.owner.lease.valid_for_s
        return now < self._valid_until and not self._closed

    async def run(self) -> None:
        try:
            await self.reminders.run()
        except asyncio.CancelledError:
            self.close()
            raise

    async def finish(self, within_s: float) -> None:
        """Let the running turns end. Other actors keep working meanwhile: those turns may call them."""
        time, running = self._host.loop.time, [each.turn for each in self.active.values() if each.turn]
        for turn in running:
            turn.activation.reload()
        until = time() + _LONG_TURN_S
        while time() < until and (running := [turn for turn in running if turn.activation.turn is turn]):
            self.leaving = {turn.activation.path for turn in running}
            await asyncio.sleep(_POLL_S)
        busy, until = [each for each in self.active.values() if each.pending or each.saver], time() + within_s
        self.close()
        while time() < until and (busy := [each for each in busy if each.pending or each.saver]):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    def close(self) -> None:
        """Start no more turns. Those that are running can commit until the partition is released."""
        if not self._closed:
            self._closed = True
            del self._host.partitions[self.owner.partition]
            for activation in tuple(self.active.values()):
                activation.passivate("moved")


class Host:
    """Delivers messages to the actors of one type, and activates and passivates them."""

    def __init__(self, block: ActorBlock, spec: ActorSpec, placement: Placement) -> None:
        runtime = block.runtime
        self.spec: ActorSpec = spec
        self.runtime: Runtime = runtime
        self.store: Store = runtime.bindings[Catalog].store
        self.limits: StoreGuarantees = self.store.guarantees
        self.clock: Clock = runtime.ports.clock
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self.errors: ErrorRegistry = block.services.app.errors
        self.detector: DeadlockDetector = block.detector
        self.new_id: Callable[[], str] = block.new_id
        self.encode_state: Callable[[Any], bytes] = spec.states.codec.encode
        self.decoder: Callable[[str], Callable[[bytes], tuple[Any, ...]]] = functools.lru_cache(256)(
            lambda target: self.method_of(target).spec.decoder(target)
        )
        """Returns what reads the arguments of a reminder."""
        self.journal_s: float = max(runtime.config.replies_s, 2 * RETRY_WINDOW_S)
        self.long_retention: Retention = Retention(self.store, self.journal_s)
        """For steps, and for replies to messages with an idempotency key."""
        self.short_retention: Retention = Retention(self.store, 2 * RETRY_WINDOW_S)
        self.partitions: dict[int, Partition] = {}
        self.active: OrderedDict[str, Activation] = OrderedDict()
        self.tasks: dict[asyncio.Task[None], None] = {}
        self.rate: float = 0.0
        """Messages a second, between the last two sweeps."""
        self.hot: list[Activation] = []
        self._placement = placement
        self._events = block.events
        self._observed = runtime.operations.observed("message")

    def receiver(self, method: Method) -> Callable[..., Coroutine[Any, Any, bytes]]:
        """Return what answers calls of a method with encoded replies, or with `Moved` on the wrong node."""
        spec = self.spec

        def receive(key: str, *arguments: Any) -> Coroutine[Any, Any, bytes]:
            here = CURRENT.get()
            sent = here.metadata
            if sent is None or sent.message is None:
                raise InvalidArgument(f"{spec.name} is an actor, and was called as a service")
            path = spec.path(key) if spec.per_tenant else key
            activation = self.active.get(path) or self.activate(path)
            activation.messages += 1
            turn = Turn(
                activation, method, arguments, sent.message, sent.callers, not sent.retry, method.deduplicated
            )
            if sent.idempotency_key is not None:
                who = sent.principal and sent.principal.identity
                turn.id = derived_id(method.spec.target, path, who, sent.idempotency_key)
                turn.first, turn.digest = False, method.spec.digest(arguments)
            return self.observe(turn, here) if self._observed else activation.run(turn, here)

        return receive

    async def observe(self, turn: Turn, here: Call) -> bytes:
        """Run a turn as an operation."""
        with self.runtime.operations.begin("message", turn.method.spec.target, turn):
            return await turn.activation.run(turn, here)

    def activate(self, path: str) -> Activation:
        """Return a new activation. Its first turn loads the state."""
        partition = self.partitions.get(partition_of(path))
        if partition is None or not partition.is_owned() or path in partition.leaving:
            raise Moved(f"{self.runtime.name} does not own the partition of {self.spec.name}[{path}]")
        if len(self.active) >= self.spec.max_active:
            self._evict()
        activation = self.active[path] = partition.active[path] = Activation(self, partition, path)
        return activation

    def _evict(self) -> None:
        """Passivate the oldest activation that has nothing to do."""
        for _ in range(min(len(self.active), _EVICTION_TRIES)):
            oldest = next(iter(self.active.values()))
            if not oldest.pending and oldest.saver is None:
                oldest.passivate("evicted")
                return
            self.active.move_to_end(oldest.path)
        self.count("overloaded")
        raise Overloaded(
            f"{self.runtime.name} has {len(self.active)} busy actors of the type {self.spec.name}",
            hint="add nodes, or raise @app.actor(max_active=...)",
            retry_after_s=0.05,
        )

    async def keep_sweeping(self) -> NoReturn:
        """Measure the load of each activation, and passivate the idle ones."""
        while True:
            began = self.loop.time()
            await asyncio.sleep(min(_SWEEP_S, max(0.01, self.spec.idle_s / 2)))
            self.sweep(self.loop.time() - began)

    def sweep(self, elapsed_s: float) -> None:
        """Account for the last `elapsed_s` seconds."""
        busy, idle = [], []
        for each in self.active.values():
            each.rate, each.messages = each.messages / elapsed_s, 0
            each.idle_s = 0.0 if each.rate else each.idle_s + elapsed_s
            if each.rate or each.pending:
                busy.append(each)
            elif each.idle_s >= self.spec.idle_s and each.saver is None:
                idle.append(each)
        for each in idle:
            each.passivate("idle")
        for each in busy:
            self.active.move_to_end(each.path)
        self.rate = sum(each.rate for each in busy)
        threshold = max(_HOT_PER_S, _HOT_SHARE * self.rate)
        self.hot = [each for each in busy if each.rate >= threshold or len(each.mailbox) >= _HOT_WAITING]

    def method_of(self, target: str) -> Method:
        """Return the method that a target such as `Cart.add(sku)` names."""
        return self.spec.method(target.partition("(")[0].partition(".")[2])

    async def read_call(self, path: str, target: str, body: bytes) -> tuple[Method, tuple[Any, ...]]:
        """Return the method and the arguments of a stored call. Raises `Moved` if it needs another node."""
        try:
            return self.method_of(target), self.decoder(target)(body)
        except (*UNREADABLE, NotFound) as error:
            if await self._placement.relocate(partition_of(path), target, body):
                raise Moved(f"{target} needs a node of another version") from error
            raise

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in a task that ends with the node."""
        task = self.loop.create_task(work)
        self.tasks[task] = None
        task.add_done_callback(self.tasks.pop)

    def count(self, event: str) -> None:
        """Count an event for the metrics."""
        self._events.add((self.spec.name, event))

    def forget_leases(self) -> None:
        """Use new leases for the next records, since the Store may have lost the present ones."""
        for each in (self.long_retention, self.short_retention):
            each.forget()

    @contextmanager
    def logging_failure(self, what: str) -> Iterator[None]:
        """Log an error of work that has no caller."""
        try:
            yield
        except (Interrupted, Moved):
            pass
        except Exception:  # noqa: BLE001 - the program's own
            _log.exception("%s failed", what)
