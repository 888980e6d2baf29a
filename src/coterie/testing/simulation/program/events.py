"""Records what happens to the events of topics, without relying on the consumers' own bookkeeping.

Each transaction of a handler gets one more write, a marker. The engine shows if and when that commits, even
if the node never learns of it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.engines.memory.watches import MemoryWatch
from coterie.events.events import ID, header, read_outgoing
from coterie.events.handling import Delivery
from coterie.events.keys import Keys
from coterie._core.kernel import Kind, Observer, Operation
from coterie._core.ports.log import Record
from coterie._core.ports.store import Batch
from .evidence import Noted
from .notebook import Notebook

__all__ = ["EventLedger", "Handled", "Published"]

_HANDLING: ContextVar[Operation | None] = ContextVar("coterie_handling", default=None)


class Published(NamedTuple):
    """Events that were published together."""

    noted: Noted
    records: Sequence[Record]
    route: str
    """`direct`, `outbox` or `delayed`. Order is promised within each of the first two."""


class Handled(NamedTuple):
    """A call of a handler (`handle`), the commit of its transaction (`commit`), or a `dead-letter`."""

    noted: Noted
    partition: int
    offsets: Sequence[int]


class EventLedger(MemoryWatch):
    """The evidence about topics in one universe. It follows the engine, and the hosts through `observer`."""

    def __init__(self, store: MemoryStore, app: str, notebook: Notebook) -> None:
        self.keys: Keys = Keys(app)
        super().__init__(store, self.keys.all)
        self.notebook: Notebook = notebook
        self.published: dict[str, list[Published]] = defaultdict(list)
        """By topic."""
        self.attempts: dict[str, list[Handled]] = defaultdict(list)
        self.effects: dict[str, list[Handled]] = defaultdict(list)
        """By `group/topic`, in the order in which they happened."""
        self.zombies: list[Handled] = []
        """Commits by nodes that did not own the partition."""
        self.drains: dict[str, Noted] = {}
        """By `group/topic`: all that was acknowledged before this began must be handled."""
        self.waiting: dict[str, Published] = {}
        """What is in an outbox now, by its key in the Store."""
        self.ids: set[tuple[str, str]] = set()
        """The topics and ids of all events that have been in an outbox."""
        self.diverted: dict[int, Record] = {}
        """By `id`, the direct events that went to an outbox after all. They count as published there."""
        self._owners: dict[str, str] = {}
        self._markers: dict[str, tuple[str, Delivery]] = {}

    def observer(self, host: str) -> Observer:
        """Return what reports the operations of `host`."""
        return _EventObserver(host, self)

    def operations(self) -> Iterator[Noted]:
        """Yield the publishes and the effects, for diagrams."""
        yield from (each.noted for topic in self.published.values() for each in topic)
        yield from (each.noted for group in self.effects.values() for each in group)

    def mark(self, txn: Any, host: str, delivery: Delivery) -> None:
        """Add a marker to the transaction of a handler."""
        key = f"{self.prefix}marker/{len(self._markers)}"
        self._markers[key] = host, delivery
        txn.draft.put(key, b"")

    def offer(self, batch: Batch) -> None:
        for change in batch.changes:
            kind, topic, *_ = change.key.removeprefix(self.prefix).split("/")
            if change.key.startswith(self.keys.owners):
                self._owners[change.key] = (change.value or b"").decode()
            elif change.value is None:
                relayed = self.waiting.pop(change.key, None)
                if relayed is not None and relayed.route == "delayed":  # Only now must consumers get it.
                    self.notebook.ok(relayed.noted)
            elif kind == "marker":
                self._committed(*self._markers[change.key])
            elif kind in {"out", "later"}:
                self.waiting[change.key] = self._staged(
                    topic, read_outgoing(change.value), delayed=kind == "later"
                )

    def _staged(self, topic: str, record: Record, *, delayed: bool) -> Published:
        noted = self.notebook.begin("engine", "publish", topic)
        if not delayed:
            self.notebook.ok(noted)
        published = Published(noted, (record,), "delayed" if delayed else "outbox")
        self.published[topic].append(published)
        self.ids.add((topic, header(record, ID)))
        letter = dict(record.headers)
        if {"group", "topic", "partition", "offset", "error"} <= letter.keys():
            name = f"{letter['group']}/{letter['topic']}"
            self._effect("engine", "dead-letter", name, int(letter["partition"]), [int(letter["offset"])])
        return published

    def _committed(self, host: str, delivery: Delivery) -> None:
        subscription, partition = delivery.subscription, delivery.partition
        effect = self._effect(host, "commit", subscription.name, partition, _offsets(delivery))
        owner = self._owners.get(self.keys.owner(subscription.name, partition))
        # Without an order, other nodes may work for the owner.
        if not owner or (subscription.ordered and owner != delivery.node):
            self.zombies.append(effect)

    def _effect(self, host: str, f: str, name: str, partition: int, offsets: list[int]) -> Handled:
        effect = Handled(self.notebook.begin(host, f, f"{name}/{partition}", offsets), partition, offsets)
        self.notebook.ok(effect.noted)
        self.effects[name].append(effect)
        return effect


class _EventObserver(Observer):
    kinds: frozenset[Kind] = frozenset({"publish", "divert", "handle", "transaction"})

    def __init__(self, host: str, ledger: EventLedger) -> None:
        self._host = host
        self._ledger = ledger
        self._under_way: dict[Operation, Published | Handled] = {}

    def began(self, operation: Operation) -> None:
        ledger, name, subject = self._ledger, operation.name, operation.subject
        if operation.kind == "handle":
            _HANDLING.set(operation)
            noted = ledger.notebook.begin(
                self._host, "handle", f"{name}/{subject.partition}", _offsets(subject)
            )
            self._under_way[operation] = attempt = Handled(noted, subject.partition, noted.argument)
            ledger.attempts[name].append(attempt)
        elif operation.kind == "divert":
            ledger.diverted.update({id(record): record for record in subject})
        elif operation.kind == "publish":
            noted = ledger.notebook.begin(self._host, "publish", name)
            self._under_way[operation] = published = Published(noted, subject.records, "direct")
            # The others go through an outbox, where the ledger sees them.
            if not (subject.id or subject.after_s or (operation.call and operation.call.execution)):
                ledger.published[name].append(published)

    def progress(self, operation: Operation, detail: Any) -> None:
        handling = _HANDLING.get()
        if handling and (
            operation is handling or operation.subject is handling.subject.subscription.transaction
        ):
            self._ledger.mark(detail, self._host, handling.subject)

    def ended(self, operation: Operation) -> None:
        ledger, name, subject = self._ledger, operation.name, operation.subject
        evidence = self._under_way.pop(operation, None)
        if evidence is None:
            return
        if operation.error is not None:
            ledger.notebook.error(evidence.noted, operation.error)
            return
        ledger.notebook.ok(evidence.noted)
        if isinstance(evidence, Published):
            if subject.id and (name, subject.id) not in ledger.ids:  # Acknowledged, and not stored.
                ledger.published[name].append(evidence)
        elif subject.subscription.transaction is None:
            ledger.effects[name].append(evidence)


def _offsets(delivery: Delivery) -> list[int]:
    return [event.offset for event in delivery.events]
