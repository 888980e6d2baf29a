"""The consumer group that appends a topic's events to its ledger, in the commit that moves its cursor."""

import logging
from collections.abc import Callable, Iterable
from typing import Any

from coterie import Transaction
from coterie._core.effects.outages import OUTAGES
from coterie._core.ports.context import current
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.log import Stored
from coterie.errors import CoterieError, InvalidConfiguration
from coterie.events import Subscription, Topic
from coterie.events.consuming.handling import EventRange, SplitBatch
from coterie.events.events import given_id
from coterie.events.storage.retention import LEDGER_GROUP

from .receipts import EVENT, SALT_BYTES
from .records import LedgerRecord, LedgerStorage, TreeHead, id_key

_log = logging.getLogger("coterie.ledger")

MAX_EVENT_BYTES = 240_000
"""The maximum size of an event, and of a page of records. Every engine accepts a value of this size."""
_MAX_ID_CHARACTERS = 200
_MAX_BATCH = 100
"""The most events that one transaction appends. Each event's id uses one of the 128 keys of a commit."""


class Sequencer:
    """Appends the events of a topic to its ledger in order, and skips duplicates.

    Every change of a ledger writes its `TreeHead`, so a transaction that has read the head need check no
    other key for conflicts.
    """

    def __init__(self, topic: Topic[Any], storage: LedgerStorage, id_of: Callable[[Any], str] | None) -> None:
        self._topic = topic
        self._storage = storage
        self._id_of = id_of
        self.subscription: Subscription[Any] = Subscription(
            topic,
            LEDGER_GROUP,
            self._append,
            gives="range",
            most=_MAX_BATCH,
            dead_letter=False,
            decodes=False,
        )

    async def check_partitions(self) -> None:
        """Raise `InvalidConfiguration` if the topic has more than one partition in the engine."""
        if (await self._topic._binding().routing.current()).partitions > 1:
            raise self._too_many_partitions()

    def _too_many_partitions(self) -> InvalidConfiguration:
        return InvalidConfiguration(
            "the topic of a ledger must have one partition, but the engine has several partitions of "
            f"{self._topic!r}",
            hint="the number of partitions cannot shrink: give the ledger a new topic with partitions=1",
        )

    async def _append(self, batch: EventRange, txn: Transaction) -> None:
        if batch.partition:  # The head has one offset. These events wait, and are not lost.
            raise self._too_many_partitions()
        storage = self._storage
        last = batch.events[-1]
        _check_size(batch.events)
        head = await storage.head(txn)
        # Somebody may rewind the group. A restored Log gives the same offsets to later events.
        new = [each for each in batch.events if each.offset > head.offset or each.time > head.time]
        events = [(await self._id(each), self._topic._plain(each.record).value) for each in new]
        keys = {id_: id_key(id_) for id_, _ in events if id_}
        firsts = await storage.ids.get_many(keys.values())
        salts = current().bindings[Entropy].secret(SALT_BYTES * len(events))
        records: list[LedgerRecord] = []
        for id_, data in events:
            position = head.size + len(records)
            key = keys.get(id_)
            if key is not None:
                first = firsts.setdefault(key, position)
                if first != position:
                    earlier: LedgerRecord | None
                    if first >= head.size:
                        earlier = records[first - head.size]
                    else:
                        earlier = await storage.record_at(first)
                    if earlier is not None and (earlier.id, earlier.data) == (id_, data):
                        continue
                    key = f"{key}/{position}"
                txn.put(storage.ids, key, position)
            salt = salts[SALT_BYTES * len(records) :][:SALT_BYTES]
            records.append(LedgerRecord(position, salt + EVENT + id_.encode(errors="replace"), data))
        if new:
            time = max(head.time, *(each.time for each in new))
            await storage.append(txn, TreeHead(head.size, last.offset, time), records)

    async def _id(self, event: Stored) -> str:
        """Return the id of an event, or an empty string if it has none.

        A failure of the app's `id` function is only logged, because it must not drop or block any event.
        """
        if self._id_of is None:
            return given_id(event.record)
        try:
            value = await self._topic._decoded(event.record)
        except OUTAGES:  # It waits for a key or a schema that this node lacks.
            raise
        except CoterieError as error:
            id_: object = error
        else:
            try:
                id_ = self._id_of(value)
            except Exception as error:  # noqa: BLE001 - the program's own code runs here
                id_ = error
        if isinstance(id_, str) and len(id_) <= _MAX_ID_CHARACTERS:
            return id_
        _log.error(
            "the event at offset %d of %r is in its ledger without an id: id= must return a string of up "
            "to %d characters, got a %s",
            event.offset, self._topic, _MAX_ID_CHARACTERS, type(id_).__name__,
        )  # fmt: skip
        return ""


def _check_size(events: Iterable[Stored]) -> None:
    size = 0
    for count, event in enumerate(events):
        id_ = given_id(event.record)
        size += len(event.record.value) + len(id_.encode(errors="replace")) + _MAX_ID_CHARACTERS
        if count and size > MAX_EVENT_BYTES:
            raise SplitBatch(count, is_usual=True)
