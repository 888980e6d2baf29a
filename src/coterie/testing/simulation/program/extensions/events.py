"""Records what happens to the events of topics, without relying on the consumers' own bookkeeping.

Each transaction of a handler gets one more write, a marker. The engine shows if and when that commits, even
if the node never learns of it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.operations import Observer, Operation
from coterie._core.node import App
from coterie._core.ports.log import Record
from coterie._core.ports.store import ChangeBatch
from coterie.errors import CoterieError
from coterie.events import Subscription
from coterie.events.consuming.handling import Delivery
from coterie.events.events import ID, header, read_outgoing
from coterie.events.storage.keys import TopicKeys

from ..checks.stuck_runs import SETTLE_S
from ..recording.entries import RecordedOperation
from ..recording.history import SimulationHistory
from ..stage import Plugin, Stage

_HANDLING: ContextVar[Operation | None] = ContextVar("coterie_handling", default=None)


class Published(NamedTuple):
    """Events that were published together."""

    noted: RecordedOperation
    records: Sequence[Record]
    route: str
    """How the events were sent: `direct`, `outbox` or `delayed`. The first two each preserve order."""


class Handled(NamedTuple):
    """A call of a handler (`handle`), the commit of its transaction (`commit`), or a `dead-letter`."""

    noted: RecordedOperation
    partition: int
    offsets: Sequence[int]

    @property
    def places(self) -> list[tuple[int, int]]:
        """The partition and the offset of each event."""
        return [(self.partition, offset) for offset in self.offsets]


class EventLedger(MemoryWatch):
    """The published and handled events of one simulation, collected from Store commits and observers."""

    def __init__(self, store: MemoryStore, app: str, history: SimulationHistory) -> None:
        self.keys: TopicKeys = TopicKeys(app)
        super().__init__(store, self.keys.all)
        self.history: SimulationHistory = history
        self.published: dict[str, list[Published]] = defaultdict(list)
        """The published events, by topic."""
        self.attempts: dict[str, list[Handled]] = defaultdict(list)
        self.effects: dict[str, list[Handled]] = defaultdict(list)
        """The completed deliveries and dead letters of each `group/topic`, in order."""
        self.zombies: list[Handled] = []
        """Commits by nodes that did not own the partition."""
        self.drains: dict[str, RecordedOperation] = {}
        """By `group/topic`, the final catch-up check. Events acknowledged before it must be handled."""
        self.waiting: dict[str, Published] = {}
        """The events that are in an outbox or are delayed now, by their key in the Store."""
        self.ids: set[tuple[str, str]] = set()
        """The topics and ids of all events that have been in an outbox."""
        self.diverted: dict[int, Record] = {}
        """Directly published events that fell back to an outbox, by the `id()` of their record."""
        self._owners: dict[str, str] = {}
        self._markers: dict[str, tuple[str, Delivery]] = {}

    def mark(self, txn: Any, host: str, delivery: Delivery) -> None:
        """Add a marker key to a handler's transaction, so that its commit is visible in the Store."""
        key = f"{self.prefix}marker/{len(self._markers)}"
        self._markers[key] = host, delivery
        txn.draft.put(key, b"")

    def offer(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            kind, topic, *_ = change.key.removeprefix(self.prefix).split("/")
            if change.key.startswith(self.keys.owners):
                self._owners[change.key] = (change.value or b"").decode()
            elif change.value is None:
                relayed = self.waiting.pop(change.key, None)
                if relayed is not None and relayed.route == "delayed":  # Only now must consumers get it.
                    self.history.ok(relayed.noted)
            elif kind == "marker":
                self._committed(*self._markers[change.key])
            elif kind in {"out", "later"}:
                self.waiting[change.key] = self._staged(
                    topic, read_outgoing(change.value), delayed=kind == "later"
                )

    def _staged(self, topic: str, record: Record, *, delayed: bool) -> Published:
        noted = self.history.begin("engine", "publish", topic)
        if not delayed:
            self.history.ok(noted)
        published = Published(noted, (record,), "delayed" if delayed else "outbox")
        self.published[topic].append(published)
        self.ids.add((topic, header(record, ID)))
        letter = dict(record.headers)
        if {"group", "topic", "partition", "offset", "error"} <= letter.keys():
            name = f"{letter['group']}/{letter['topic']}"
            self._effect("engine", "dead-letter", name, int(letter["partition"]), [int(letter["offset"])])
        return published

    def _committed(self, host: str, delivery: Delivery) -> None:
        subscription = delivery.subscription
        partition = delivery.partition
        effect = self._effect(host, "commit", subscription.name, partition, _offsets(delivery))
        owner = self._owners.get(self.keys.owner(subscription.name, partition))
        # Without an order, other nodes may work for the owner.
        if not owner or (subscription.ordered and owner != delivery.node):
            self.zombies.append(effect)

    def _effect(self, host: str, f: str, name: str, partition: int, offsets: list[int]) -> Handled:
        effect = Handled(self.history.begin(host, f, f"{name}/{partition}", offsets), partition, offsets)
        self.history.ok(effect.noted)
        self.effects[name].append(effect)
        return effect


class _EventObserver(Observer):
    kinds: frozenset[str] = frozenset({"publish", "divert", "handle", "transaction"})

    def __init__(self, host: str, ledger: EventLedger) -> None:
        self._host = host
        self._ledger = ledger
        self._in_flight: dict[Operation, Published | Handled] = {}

    def began(self, operation: Operation) -> None:
        ledger = self._ledger
        name = operation.name
        subject = operation.subject
        if operation.kind == "handle":
            _HANDLING.set(operation)
            noted = ledger.history.begin(
                self._host, "handle", f"{name}/{subject.partition}", _offsets(subject)
            )
            self._in_flight[operation] = attempt = Handled(noted, subject.partition, noted.argument)
            ledger.attempts[name].append(attempt)
        elif operation.kind == "divert":
            ledger.diverted.update({id(record): record for record in subject})
        elif operation.kind == "publish":
            noted = ledger.history.begin(self._host, "publish", name)
            self._in_flight[operation] = published = Published(noted, subject.records, "direct")
            # Events with an id, a delay or an execution are recorded when they reach an outbox.
            if not (subject.id or subject.after_s or (operation._call and operation._call.execution)):
                ledger.published[name].append(published)

    def progress(self, operation: Operation, detail: Any) -> None:
        handling = _HANDLING.get()
        if handling and (
            operation is handling or operation.subject is handling.subject.subscription._transaction
        ):
            self._ledger.mark(detail, self._host, handling.subject)

    def ended(self, operation: Operation) -> None:
        ledger = self._ledger
        name = operation.name
        subject = operation.subject
        evidence = self._in_flight.pop(operation, None)
        if evidence is None:
            return
        if operation.error is not None:
            ledger.history.error(evidence.noted, operation.error)
            return
        ledger.history.ok(evidence.noted)
        if isinstance(evidence, Published):
            if subject.id and (name, subject.id) not in ledger.ids:  # Acknowledged, and not stored.
                ledger.published[name].append(evidence)
        elif subject.subscription._transaction is None:
            ledger.effects[name].append(evidence)


def _offsets(delivery: Delivery) -> list[int]:
    return [event.offset for event in delivery.events]


async def _drain_groups(app: App, ledger: EventLedger) -> None:
    """Wait until the consumer groups report no lag, and record that in `ledger.drains`.

    A group that is still busy after `SETTLE_S` gets no entry, and so is not checked for lost events. A group
    that has stalled does get one.
    """
    history = ledger.history
    loop = asyncio.get_running_loop()
    groups = {name: each for name, each in app.declared(Subscription).items() if each.start == "earliest"}
    first = history.begin("observer", "drain", None)
    end_s = loop.time() + SETTLE_S
    while loop.time() < end_s:
        drain = history.begin("observer", "drain", None)
        relaying = {each.noted.key for each in ledger.waiting.values() if each.route == "outbox"}
        for name, group in groups.items():
            with suppress(CoterieError):
                if group.topic.name not in relaying and not await group.lag():
                    ledger.drains[name] = drain
        if all(ledger.drains.get(name) is drain for name in groups):
            return
        await asyncio.sleep(1.0)
    for name in groups:
        if not _is_at_work(ledger, name, since_ns=first.start_ns + SETTLE_S / 2 * 1e9):
            ledger.drains.setdefault(name, first)


def _is_at_work(ledger: EventLedger, name: str, since_ns: float) -> bool:
    """Return whether a group has called its handler lately, or may be in a long call or before a retry."""
    done = {place for effect in ledger.effects[name] for place in effect.places}
    return any(
        each.noted.start_ns > since_ns or not done.issuperset(each.places) for each in ledger.attempts[name]
    )


class Events(Plugin):
    """Records events, and lets the consumer groups catch up at the end."""

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        store = stage.engine.memory.store
        self.ledger: EventLedger = EventLedger(store, stage.app.name, stage.history)
        store.follow(self.ledger)
        self.work: Sequence[str] = (self.ledger.keys.outboxes,)
        self.finish_s: float = 2 * SETTLE_S if stage.app.declared(Subscription) else 0.0

    @classmethod
    def parts(cls, app: App) -> Iterable[str]:
        return [f"handler {name}" for name in app.declared(Subscription)]

    def observers(self, host: str) -> Iterable[Observer]:
        return [_EventObserver(host, self.ledger)]

    async def finish(self, app: App) -> None:
        if app.declared(Subscription):
            await _drain_groups(app, self.ledger)

    def statistics(self) -> Mapping[str, object]:
        return {"events": sum(len(each.offsets) for group in self.ledger.effects.values() for each in group)}

    def operations(self) -> Iterator[RecordedOperation]:
        yield from (each.noted for topic in self.ledger.published.values() for each in topic)
        yield from (each.noted for group in self.ledger.effects.values() for each in group)


PLUGIN = Events
