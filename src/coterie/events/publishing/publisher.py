"""`Publisher`: a node's handle on one topic. It publishes events, and gives readers access to the Log."""

import asyncio
import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from coterie._core.effects.outages import OUTAGES
from coterie._core.effects.steps import PLAIN, Step, begin_messages
from coterie._core.kernel.operations import Operations
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.draft import Draft
from coterie._core.maps.fencing import commit_fenced, mark_not_applied
from coterie._core.ports.context import CURRENT
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.log import Bounds, Log, Record, validate_records
from coterie._core.ports.store import ABSENT, Check, Commit, Put, Store
from coterie._core.ports.usage import Usage
from coterie._core.storage.commits import EXECUTION_KEYS, items_per_commit
from coterie._core.storage.reading import pages
from coterie._core.storage.retention import Retention
from coterie._core.telemetry.logs import describe_error
from coterie._core.telemetry.red import Meter, WorkKind
from coterie.engines.api.external import ExternalTopic
from coterie.engines.api.queue import Unroutable
from coterie.errors import (
    Conflict,
    CoterieError,
    InvalidConfiguration,
    KeyReused,
    LeaseLost,
    Outcome,
    Unavailable,
)

from ..consuming.progress import Cursor, read_cursor
from ..consuming.reading import Tail
from ..consuming.skips import read_skips
from ..definition import TopicDefinition
from ..events import PARTITION, with_header
from ..external.log import ExternalLog
from ..storage.bodies import LogWithBodies
from ..storage.keys import TopicKeys
from ..storage.positions import Start, count_events, start_of
from .appending import MAX_APPEND_BYTES, Appender, chunks, size_of
from .outbox import TopicOutbox, event_delay
from .routing import APPEND_S, GrowableLog, Layout, Routing, Split

PUBLISHES: WorkKind = WorkKind(
    name="topic",
    title="Publishes",
    labels=("topic",),
    count=("coterie_publishes_total", "Events that the node has sent to the log."),
    errors=("coterie_publish_errors_total", "Events that the log did not confirm."),
    duration=("coterie_publish_duration_seconds", "How long a batch took to append."),
)


IDS_S = 86400.0
"""How long the ids of published events are kept for deduplication."""
_MAX_CHUNK_BYTES = 4 * 1024 * 1024
"""The maximum size of the events that `publish_many` holds in memory at once."""
_SMALL_BYTES = 16 * 1024
_POLL_S = 0.5


class Publication(msgspec.Struct, frozen=True):
    """Events that are published together, as reported to the observers of the `publish` operation."""

    topic: TopicDefinition[Any]
    records: Sequence[Record]
    id: str = ""
    after_s: float = 0.0


class EventId(NamedTuple):
    """The id that a publisher has given to an event, and a digest of that event."""

    id: str
    digest: bytes


class GroupBacklog(NamedTuple):
    """A group's saved cursor in a partition, and about how many events it has yet to handle there."""

    cursor: Cursor
    bounds: Bounds
    lag: int


class Publisher:
    """Writes events to the partitions of a topic, and reads them."""

    def __init__(
        self,
        runtime: Runtime,
        keys: TopicKeys,
        topic: TopicDefinition[Any],
        external: ExternalTopic | None,
        sender: Publisher | None,
    ) -> None:
        log = runtime.ports.log if external is None else ExternalLog(runtime, keys, topic, external)
        assert log is not None  # noqa: S101 - `TopicBlock.open` has checked this
        self.name: str = f"{runtime.app.name}.{topic.name}"
        """The topic's name in the Log, which includes the app's name."""
        self.routing: Routing = Routing(runtime, topic, log, self.name, is_external=external is not None)
        self.log: Log = log
        if external is None and topic._holds_foreign_events:
            self.log = LogWithBodies(runtime, log, self.routing, topic)
        elif external is None:
            self.log = GrowableLog(log, self.routing, topic)
        self.tail: Tail[Any] = Tail(topic, self, runtime.ports.entropy.random)
        self.sender: Publisher = sender or self
        """The publisher for outgoing events: this one, or the one that writes to the external queue."""
        self.operations: Operations = runtime.operations
        self.meter: Meter = Meter(PUBLISHES)
        self._clock = runtime.ports.clock
        self._failures = runtime.failures
        self._topic = topic
        self._keys = keys
        self._store: Store = runtime.ports.store
        self.entropy: Entropy = runtime.ports.entropy
        self._ids = Retention(self._store, IDS_S)
        self.outbox: TopicOutbox = TopicOutbox(runtime, keys, topic.name)
        self.wake: Callable[[int], None] = self.outbox.wake
        self.uses_brokers: bool = runtime.ports.uses_brokers
        self.external: ExternalLog | None = log if isinstance(log, ExternalLog) else None
        self._observed = runtime.operations.observed("publish")
        self._appenders: dict[int, Appender] = {}
        self._round_robin = runtime.ports.entropy.randbelow(topic._declared_partitions)
        self._created = False

    async def create(self, *, grow: bool = False) -> None:
        """Create the topic in the Log if it is missing. With `grow`, also add newly declared partitions."""
        try:
            await self.routing.create(grow=grow)
        except Conflict as error:
            raise InvalidConfiguration(
                f"the Store and the Log disagree about {self._topic!r}: {error}",
                hint="check that both belong to this app, and come from the same backup",
            ) from error
        self._created = True

    async def locate(self) -> None:
        """Make sure that an external topic's number of partitions is known. May raise the broker's errors."""
        if self.external is not None:
            await self.external.locate()

    @property
    def topic_id(self) -> str:
        """The id that an external topic had at the last request, or "" for a topic in the app's own Log."""
        return "" if self.external is None else self.external.external.id

    async def close(self) -> None:
        """Stop the background tasks, and fail the publishes that are still queued."""
        await asyncio.gather(self.outbox.close(), *(each.close() for each in self._appenders.values()))

    def queues(self) -> Iterable[Usage]:
        """Report how full the topic's append queues and outboxes are."""
        name = self._topic.name
        yield Usage("publisher", name, max((each.load for each in self._appenders.values()), default=0), 1)
        yield Usage("outbox", name, int(self.outbox.full), 1)

    def _bucket_of(self, key: str, buckets: int) -> int:
        """Choose one of `buckets` append queues or outboxes for an event: by key hash, or round-robin."""
        if self.external is not None:
            return self.external.partition_of(key)
        if key:
            return zlib.crc32(key.encode()) % buckets
        self._round_robin += 1
        return self._round_robin % buckets

    def publish(
        self, record: Record, once: EventId | None = None, after_s: float = 0.0, known_as: object = None
    ) -> Awaitable[object]:
        """Publish one event.

        `known_as` identifies the event when the calling code is retried. The record cannot do that, since it
        may contain timestamps and ids that differ between attempts.
        """
        call = CURRENT.get()
        if after_s:
            after_s = event_delay(after_s)
        if once or after_s or self._observed or call.execution is not None:
            return self._publish((record,), once, after_s, (known_as,))
        call.acted = True
        return self._queue(record).stored()

    async def publish_many(self, records: Iterable[Record], known_as: Iterator[object]) -> None:
        """Publish records in chunks. `known_as` identifies each record across retries of the caller."""
        if CURRENT.get().execution is None:
            parts = chunks(records, size_of, _MAX_CHUNK_BYTES)
        else:
            parts = chunks(
                records, size_of, MAX_APPEND_BYTES // 2, items_per_commit(self._store, reserve=EXECUTION_KEYS)
            )
        await _write_in_order(
            self._publish(part, None, 0.0, list(islice(known_as, len(part))), is_bulk=True) for part in parts
        )

    async def _publish(
        self,
        records: Sequence[Record],
        once: EventId | None,
        after_s: float,
        known_as: Iterable[object],
        *,
        is_bulk: bool = False,
    ) -> None:
        id_ = once.id if once else ""
        topic = self._topic
        resend = None if is_bulk or id_ else partial(self._publish_copy, records, after_s)
        identities = (id_ or (each, after_s) for each in known_as)
        async with begin_messages(f"publish {topic.name}", identities, resend=resend) as step:
            records = step.unsent(records)
            if not records:
                return
            with self.operations.begin("publish", topic.name, Publication(topic, records, id_, after_s)):
                if once:
                    await self._publish_once(records[0], once, after_s, step)
                elif after_s or step is not PLAIN:
                    await self._commit(records, await self.outbox.due(after_s), step)
                else:
                    CURRENT.get().acted = True
                    await self._append_all(records)

    # Straight to the Log.

    def _queue(self, record: Record) -> Appender:
        # Validate now, or the Log would reject all events in the same append.
        if len(record.value) > _SMALL_BYTES:
            validate_records((record,), self.log.guarantees)
        partition = self._bucket_of(record.key, self._topic._declared_partitions)
        appender = self._appenders.get(partition)
        if appender is None:
            name = f"partition {partition} of {self._topic!r}"
            most = self.log.guarantees.max_append_records
            appender = self._appenders[partition] = Appender(name, partial(self._append, partition), most)
        appender.add(record)
        return appender

    async def _append_all(self, records: Sequence[Record]) -> None:
        try:
            appenders = dict.fromkeys(map(self._queue, records))
            await asyncio.gather(*[each.stored() for each in appenders])
        except CoterieError as error:
            if len(records) > 1:
                error.outcome = Outcome.UNKNOWN
            raise

    async def _append(self, bucket: int, records: Sequence[Record]) -> None:
        """Append a batch to the Log, without overtaking events with the same keys in the outbox."""
        keys = {each.key for each in records}
        if not self._topic._orders_keyless:
            keys.discard("")
        try:
            if not self._created:
                await self.create()
            layout = await self.routing.current() if keys else self.routing.layout
        except CoterieError as error:
            self._failed(error)
            raise
        if keys and layout.has_outbox:
            others = await self._divert_to_outbox(bucket, records, keys, layout)
            with _unknown_outcome_if(has_written=len(others) < len(records)):
                try:
                    await self._append_routed(bucket, others, await self.routing.current())
                except Unroutable as error:
                    rejected = [others[position] for position in error.positions]
                    error.positions = [position for position, each in enumerate(records) if each in rejected]
                    raise
        else:
            await self._append_routed(bucket, records, layout)

    async def _append_routed(self, bucket: int, records: Sequence[Record], layout: Layout) -> None:
        routed_at = self.routing.read_at
        parts = defaultdict[int, list[Record]](list)
        if self.external or layout.partitions == layout.base == self._topic._declared_partitions:
            parts[bucket] += records
        else:
            for each in records:
                partition = layout.partition_of(each.key) if each.key else layout.partition_of_hash(bucket)
                parts[partition].append(each)
        await _write_in_order(self.append(partition, part) for partition, part in parts.items() if part)
        is_slow = self._clock.monotonic() - routed_at > APPEND_S
        if is_slow and not self.external and any(each.key for each in records):
            await self._check_in_order(layout)

    async def _divert_to_outbox(
        self, bucket: int, records: Sequence[Record], keys: set[str], layout: Layout
    ) -> Sequence[Record]:
        """Send records through the outbox if earlier events of their key are stuck there. Return the rest."""
        stuck = set[str]()
        outboxes = {bucket} if self.external else {self._bucket_of(key, layout.base) for key in keys}
        for outbox in outboxes:
            stuck |= await mark_not_applied(self.outbox.stuck(outbox, keys))
        diverted = [each for each in records if each.key in stuck]
        if diverted:
            with self.operations.begin("divert", self._topic.name, diverted):
                parts = chunks(diverted, size_of, MAX_APPEND_BYTES, items_per_commit(self._store))
                await _write_in_order(self._commit(part, None, PLAIN) for part in parts)
        return [each for each in records if each.key not in stuck]

    async def _check_in_order(self, routed_by: Layout) -> None:
        """Raise `Unavailable` if partitions may have been added during a slow append, breaking key order."""
        with suppress(CoterieError):
            if (await self.routing.current()).partitions == routed_by.partitions:
                return
        raise Unavailable(
            f"{self._topic!r} was slow to store an event, so later ones of its key may overtake it"
        )

    async def append(self, partition: int, records: Sequence[Record]) -> None:
        """Append records to the Log, and count them for the metrics."""
        time = self._clock.monotonic
        began = time()
        try:
            await self.log.append(self.name, partition, records)
        except CoterieError as error:
            self.meter.errors += len(error.positions if isinstance(error, Unroutable) else records)
            self._failed(error)
            raise
        finally:
            self.meter.count += len(records)
            self.meter.ended(time() - began)

    def _failed(self, error: CoterieError) -> None:
        outage = isinstance(error, OUTAGES)
        self._failures.add(PUBLISHES.name, self._topic.name, self.meter, describe_error(error), outage=outage)

    # Through the outbox.

    async def stage(
        self, event: Record, due: float | None = None, id_: str = "", partition: int | None = None
    ) -> tuple[Put, int]:
        """Return the Store write that puts an event in an outbox, and the partition of that outbox.

        Call `wake` with that partition after the commit. A given `partition` overrides the event's key.
        """
        # Leave room for the headers that the outbox and the relay add.
        validate_records((with_header(event, id_, " " * 128),), self.log.guarantees)
        base = (await self.routing.with_outbox()).base
        if partition is not None and self.external is None:
            event = with_header(event, PARTITION, str(partition))
        outbox = self._bucket_of(event.key, base) if partition is None else partition % base
        return self.outbox.put(outbox, event, id_, due), outbox

    async def _publish_copy(self, records: Sequence[Record], after_s: float, step: Step) -> None:
        await self._commit(records, await self.outbox.due(after_s), step)

    async def _commit(self, records: Sequence[Record], due: float | None, step: Step) -> None:
        staged = [await self.stage(record, due) for record in records]
        puts, outboxes = zip(*staged, strict=True)
        await step.commit(Commit(puts), partial(commit_fenced, self._store, fence=None))
        for outbox in set(outboxes):
            self.wake(outbox)

    async def _publish_once(self, event: Record, once: EventId, after_s: float, step: Step) -> None:
        """Publish an event, unless one with this id was published within the last day."""
        put, partition = await self.stage(event, await self.outbox.due(after_s), once.id)
        known = self._keys.id(self._topic.name, once.id)
        while True:
            remember = Put(known, once.digest, await self._ids.lease())
            commit = Commit((put, remember), (), (Check(known, ABSENT),))
            try:
                await step.commit(commit, partial(commit_fenced, self._store, fence=None))
            except LeaseLost:
                self._ids.forget()
            except Conflict:
                break
            else:
                self.wake(partition)
                return
        first = await mark_not_applied(self._store.get(known))
        if first is not None:
            self._require_same(once, first.value)
        await step.record_read(b"")

    async def draft_id(self, draft: Draft, once: EventId) -> bool:
        """Add an event's id to `draft`. Return False if the event is a duplicate, or raise `KeyReused`."""
        known = self._keys.id(self._topic.name, once.id)
        digest = await draft.read(known)
        if digest is None:
            await draft.retain(known, once.digest, self._ids)
            return True
        self._require_same(once, digest)
        return False

    def _require_same(self, once: EventId, digest: bytes) -> None:
        # Older ids have no digest.
        if digest and once.digest and digest != once.digest:
            raise KeyReused(
                f"the topic {self._topic.name!r} already has an event with the id {once.id!r} and another "
                "value or key, so this one was not published",
                hint="give each distinct event its own id",
            )

    # For readers.

    async def parent_of(self, partition: int) -> Split | None:
        """Return where a partition was split from its parent, or None if it has no parent.

        Waits until the relay has recorded the split.
        """
        layout = self.routing.layout
        if self.external is not None:
            return None
        parent = layout.parent_of(partition)
        if parent is None:
            return None
        while (offset := await self.routing.split(partition)) is None:
            self.wake(partition % layout.base)
            await asyncio.sleep(_POLL_S)
        bounds = await self.log.bounds(self.name, parent)
        return Split(parent, min(offset, bounds.next))  # A restored parent may end before the split.

    async def backlog(self, unit: str, partition: int, start: Start = "earliest") -> GroupBacklog:
        """Return a group's cursor and lag in a partition. A group without a cursor counts from `start`."""
        entry = await self._store.get(self._keys.cursor(unit, partition))
        saved = None if entry is None else read_cursor(entry.value)
        cursor = await self.follow_broker(unit, partition, saved, start)
        if cursor is None:
            cursor = Cursor(await start_of(self.log, self.name, partition, start))
        bounds = await self.log.bounds(self.name, partition)
        lag = cursor.unfinished + count_events(max(cursor.position, bounds.first), bounds.next)
        if self.external is not None:
            async for replays in pages(self._store, self._keys.replays(unit, partition)):
                lag += len(replays)
        if self._topic._skips_types:
            skips = await self._store.get(self._keys.skips(unit, partition))
            if skips is not None:
                lag += read_skips(skips.value).lag(self._topic._listed_types)
        return GroupBacklog(cursor, bounds, lag)

    async def follow_broker(
        self, unit: str, partition: int, saved: Cursor | None, start: Start
    ) -> Cursor | None:
        """Return where a group continues, given its `saved` cursor and what others did on the broker."""
        found = None
        if self.external is not None:
            await self.external.describe()
            found = await self.external.group_offset(unit, partition)
        topic_id = self.topic_id
        if saved is None:
            return None if found is None else Cursor(found.offset, topic_id=topic_id)
        if saved.topic_id not in {None, topic_id}:  # Its offsets and its journal belong to another topic.
            offset = found.offset if found else await start_of(self.log, self.name, partition, start)
            return Cursor(offset, rewound=0, topic_id=topic_id)
        if self.external is None:
            return saved
        cursor = replace(saved, marks=())
        if found is None or not found.is_foreign:
            return cursor
        # The copies of an older cursor are not marked, and lag behind it.
        if saved.topic_id is None and saved.has_run and found.offset <= saved.committed:
            return cursor
        return cursor.moved_to(found.offset)

    async def check_not_shared(self, unit: str, partition: int) -> None:
        """Raise `Conflict` if another program seems to consume a partition, so that no node can replay it."""
        group = None if self.external is None else self.external.groups.get(unit)
        if group is None or await self._store.get(self._keys.owner(unit, partition)) is not None:
            return
        if (await group.describe()).has_members:
            raise Conflict(
                f"partition {partition} of {unit} is assigned to another client, or the group is rebalancing",
                hint="try again when `coterie topics` shows a node for it",
            )

    async def lag(self, unit: str, start: Start) -> int:
        """Return about how many events a group has yet to handle."""
        await self.locate()
        await self.routing.current()
        backlog = partial(self.backlog, unit, start=start)
        backlogs = await asyncio.gather(*map(backlog, range(self._topic.partitions)))
        return sum(each.lag for each in backlogs)


async def _write_in_order(writes: Iterable[Awaitable[object]]) -> None:
    """Await writes in order. An error after the first write is marked as having an unknown outcome."""
    rest = iter(writes)
    for first in islice(rest, 1):
        await first
    with _unknown_outcome_if(has_written=True):
        for write in rest:
            await write


@contextmanager
def _unknown_outcome_if(*, has_written: bool) -> Iterator[None]:
    try:
        yield
    except CoterieError as error:
        if has_written:
            error.outcome = Outcome.UNKNOWN
        raise
