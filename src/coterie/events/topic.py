"""The operations of a topic, and the subscriptions through which consumer groups handle its events."""

import copy
import functools
import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from datetime import timedelta
from functools import partial
from itertools import chain, tee
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    NamedTuple,
    Protocol,
    Self,
    TypedDict,
    Unpack,
    cast,
    overload,
)

import msgspec
from msgspec.structs import replace

from coterie import Retry, Transaction
from coterie._core.codec.annotations import signature_of
from coterie._core.codec.hooks import UNENCODABLE
from coterie._core.codec.records import record_decoder
from coterie._core.concurrency.synchronous.blocking import Synchronous
from coterie._core.concurrency.synchronous.misuse import needs_no_node
from coterie._core.concurrency.synchronous.plain import as_async, is_plain
from coterie._core.effects.records import digest_of
from coterie._core.effects.steps import recording
from coterie._core.effects.supervisor import RetryPolicy
from coterie._core.kernel.authorization import Authorize
from coterie._core.kernel.declarations import checked_function, checked_name
from coterie._core.maps.draft import Draft
from coterie._core.maps.staged import Destination, Serialized, Staged
from coterie._core.maps.transactions import Transactional
from coterie._core.no_effect import refuse_option
from coterie._core.ports.context import CURRENT, bound
from coterie._core.ports.log import Record
from coterie._core.ports.store import Put, validate_key
from coterie._core.ranges import Range, in_seconds
from coterie.engines.api.external import TOMBSTONE, as_text
from coterie.errors import InvalidArgument, InvalidConfiguration

from . import sync_types
from .consuming.progress import Order
from .definition import TopicDefinition
from .events import APPLICATION_ID, ID, LOCAL_SCHEMA, WITHOUT_REGISTRY, Event, checked_id, encode, escaped
from .formats.base import SchemaPending, when_ready
from .formats.round_trips import IS_COMMITTED
from .publishing.outbox import event_delay
from .publishing.publisher import EventId, Publisher
from .storage.positions import Start, checked_start
from .tracing import producing, with_context

type GivenHeaders = Mapping[str, str | bytes] | Sequence[tuple[str, str | bytes]]
"""Headers as a publisher passes them: a mapping, or a sequence of pairs in which names may repeat."""
HandlerArgument = Literal["value", "event", "batch", "event batch", "range"]
"""The argument that a handler receives: a value, an `Event`, a list of either, or an `EventRange`."""

_MAX_EVENTS = 1000
_MAX_BYTES = 900_000
_MAX_HEADER_BYTES = 32_000
_EXTERNAL_GROUP = re.compile(r"[A-Za-z0-9_$][A-Za-z0-9_$.:-]{0,199}")


class EventWrite(NamedTuple):
    """A validated event of about `size` bytes, ready to be published by a commit."""

    size: int
    write: Callable[[], Awaitable[tuple[Put, Callable[[], None]]]]
    """Returns the write that publishes the event, and a callback to run after the commit."""


class BaseTopic[E](TopicDefinition[E]):
    """The implementation of `Topic`, without the constructor.

    The constructor is separate because it imports `TopicBlock`, which imports this module.
    """

    max_bytes: int = _MAX_BYTES
    """The maximum size of one event. A ledger lowers it."""
    _declare: Callable[[Subscription[Any]], object]
    """Adds a subscription to the app."""
    _destination: Destination

    @functools.cached_property
    def dead_letters(self) -> Self:
        """The topic of events that failed every attempt. Their `headers` say which group failed, and why."""
        letters = copy.copy(self)
        TopicDefinition.__init__(
            letters,
            self.name,
            self.type,
            key=self.key,
            partitions=1,
            retention_s=self.retention_s,
            format=self.format,
            payload_hook=self._payload_hook,
            holds_dead_letters=True,
        )
        letters._holds_foreign_events = self._holds_foreign_events
        letters.max_bytes = _MAX_BYTES
        letters._destination = TopicDestination(letters)
        return letters

    def _is_like(self, other: object) -> bool:
        """Return whether `other` is a topic that can hold the records of this one."""
        return isinstance(other, BaseTopic) and other._encoding == self._encoding

    @property
    def _with_dead_letters(self) -> tuple[Self, Self]:
        """This topic and its dead-letter topic."""
        return self, self.dead_letters

    def event(
        self,
        value: E,
        *,
        after_s: float | timedelta = 0.0,
        key: str | bytes | None = None,
        headers: GivenHeaders = (),
    ) -> Staged:
        """Return an event to pass to `txn.add` or `db.add`.

        The event is published exactly once if that transaction commits, and not at all otherwise. Events with
        the same key keep the order in which they were added.

        Args:
            value: A value of the topic's type.
            after_s: Seconds until subscribers receive the event. With `db.add`, they count from the moment
                when a node takes the event out of the database.
            key: Overrides the key that the topic would compute.
            headers: A mapping, or a sequence of pairs.
        """
        after_s = in_seconds(after_s)
        return _StagedEvent(self, value, after_s, key, headers)

    def _staged_publish(
        self,
        event: E,
        *,
        id: str = "",  # noqa: A002
        after_s: float | timedelta = 0.0,
        key: str | bytes | None = None,
        headers: GivenHeaders = (),
    ) -> Iterable[Staged]:
        """Return the message that does in a transaction what `publish` does at once."""
        after_s = in_seconds(after_s)
        id_ = "" if id == "" else checked_id(id)
        return [_StagedEvent(self, event, after_s, key, headers, id_)]

    def _staged_publish_many(self, events: Iterable[E]) -> Iterable[Staged]:
        return chain.from_iterable(map(self._staged_publish, events))

    def _staged(
        self, event: E, after_s: float, key: str | bytes | None, headers: GivenHeaders, id_: str = ""
    ) -> EventWrite:
        """Validate and authorize an event for a transaction or an actor, and return its pending write."""
        record = self._authorized(self._outgoing(event, key, headers))
        publisher = self._binding().sender
        if publisher.external is not None:
            publisher.external.check_writable()
        with producing("create", self.name) as span:
            record = with_context(span, record)

        async def write() -> tuple[Put, Callable[[], None]]:
            put, partition = await publisher.stage(record, await publisher.outbox.due(after_s), id_)
            return put, partial(publisher.wake, partition)

        return EventWrite(len(record.value), write)

    def _identified(self, id_: str, event: E, key: str | bytes | None) -> EventId:
        """Return an event's id, with a digest of its value and key. Headers often differ in a duplicate."""
        return EventId(id_, digest_of((self._codec.validate(event), self._key_for(event, key, 0))))

    async def publish(
        self,
        event: E,
        *,
        id: str = "",  # noqa: A002
        after_s: float | timedelta = 0.0,
        key: str | bytes | None = None,
        headers: GivenHeaders = (),
    ) -> None:
        """Publish `event`, and return once it is stored.

        If this raises an error whose outcome is unknown and you publish again without an `id`, subscribers
        may receive the event twice. In a handler, a workflow step or an idempotent call, the event is
        published once, however often that code runs.

        Args:
            event: A value of the topic's type. In an external topic, `None` is a tombstone.
            id: If this event was published with the same id within the last day, this call does nothing.
            after_s: Seconds until subscribers receive the event.
            key: Overrides the key that the topic would compute.
            headers: A mapping, or a sequence of pairs.

        Raises:
            KeyReused: The id was used for an event with another value or key.
            Overloaded: Too many events are waiting for the engine.
        """
        after_s = in_seconds(after_s)
        id_ = "" if id == "" else checked_id(id)
        try:
            outgoing = self._outgoing(event, key, headers)
        except SchemaPending:
            outgoing = await when_ready(self._outgoing, event, key, headers)
        publisher = self._binding()
        if publisher.operations.is_restricted:
            self._authorized(outgoing)
        if self.at:
            await publisher.sender.locate()
        known_as = event, key, headers and dict(headers)
        once = self._identified(id_, event, key) if id_ else None
        with producing("send", self.name) as span:
            await publisher.sender.publish(with_context(span, outgoing), once, after_s, known_as)

    async def publish_many(self, events: Iterable[E]) -> None:
        """Publish `events` as fast as the engine accepts them.

        If this fails, some may have been published.
        """
        if not self._avoids_registry():
            await self.format.prepare()
        known: Iterable[E] = ()
        if recording():
            events, known = tee(events)
        publisher = self._binding()
        await publisher.sender.locate()
        records = map(self._outgoing, events)
        if publisher.operations.is_restricted:
            records = map(self._authorized, records)
        with producing("send", self.name) as span:
            if span.carrier:
                records = map(partial(with_context, span), records)
            await publisher.sender.publish_many(records, ((event, None, ()) for event in known))

    def _authorized(self, record: Record) -> Record:
        self._binding().operations.authorize("publish", self._permission_name, record.key)
        return record

    def _outgoing(
        self, event: E, key: str | bytes | None = None, headers: GivenHeaders = (), *, is_fed: bool = False
    ) -> Record:
        """Encode an event as a Log record; raise `InvalidArgument` if it is not of the topic's type."""
        try:
            own: Mapping[str, str] = {}
            if self._native:
                value = self._codec.encode(event)
            else:
                checked = self._checked(event)
                if checked is None and self.at:
                    value = b""
                    own = dict([TOMBSTONE])
                elif self._avoids_registry():
                    value, own = self._without_registry(checked, is_fed=is_fed)
                else:
                    value, own = self.format.encode(self._codec, checked)
        # This is also a `ValueError`, but it does not mean that the event is invalid.
        except InvalidConfiguration:
            raise
        except UNENCODABLE as error:
            raise InvalidArgument(f"an event of the topic {self.name!r}: {error}") from error
        value = self._payload_hook.encode(value)
        key = self._key_for(event, key, len(value))
        if headers:
            return Record(value, key, merged_headers(own, headers, is_external=bool(self.at)))
        return Record(value, key, (*own.items(),))

    def _without_registry(self, event: E, *, is_fed: bool) -> tuple[bytes, Mapping[str, str]]:
        """Encode an event in a test: in the topic's format if its schema is known, or else as MessagePack."""
        if self.format._local is not None:
            try:
                value, own = self.format._local.encode(self._codec, event)
                return value, dict([*own.items(), LOCAL_SCHEMA])
            except InvalidArgument, InvalidConfiguration:
                if not is_fed:  # A type that the app only reads need not be able to write the schema.
                    raise
        return self._codec.encode(event), dict([WITHOUT_REGISTRY])

    def _check_format(self, event: E) -> None:
        """Raise now what the format would raise later, unless that takes a registry or a custom format."""
        offline = self.format._local if self.format.uses_registry else self.format
        if self._native or not self._reads_back or offline is None or (event is None and self.at):
            return
        offline.encode(self._codec, self._checked(event))

    def _checked(self, event: E) -> E:
        """Return an event as the topic's type. Validation is left to the format where that can do it."""
        if self._reads_back and type(event) in self._classes:
            return event
        try:
            return self._codec.validate(event)
        except TypeError, OverflowError:
            if not self._reads_back:
                raise
        return event  # The format may hold what MessagePack cannot, such as a huge integer.

    def _avoids_registry(self) -> bool:
        """Return whether the format needs a registry, and the caller is in a test that may not use one."""
        here = CURRENT.get(None) if self.format.uses_registry else None
        publisher = None if here is None else here.bindings.get((Publisher, self))
        return publisher is not None and not publisher.uses_brokers

    def _key_for(self, event: E, key: str | bytes | None, size: int) -> str:
        """Return the key under which an event of `size` bytes is stored.

        Raises `InvalidArgument` if the key is invalid or the event is too large.
        """
        if size > self.max_bytes:
            raise InvalidArgument(
                f"an event of the topic {self.name!r} has {size} bytes; the limit is {self.max_bytes}",
                hint="store the large data elsewhere, and publish a reference to it",
            )
        if key is None:
            key = "" if self.key is None else self.key(event)
        if isinstance(key, bytes):
            key = as_text(key)
        if type(key) is not str or len(key) > 200:
            raise InvalidArgument(
                f"the key of an event must be a string of up to 200 characters, got {key!r:.60}"
            )
        if not key.isprintable():  # Check now, or the Log would reject all events in the same append.
            validate_key(key, _MAX_BYTES)
        return key

    async def read(self, *, start: Start = "latest") -> AsyncIterator[Event[E]]:
        """Yield events as they are published, without a consumer group: every reader receives all events.

        Events with the same key arrive in order. Events that cannot be decoded, or that retention has
        deleted, are skipped with a warning in the log.

        Args:
            start: `"earliest"`, `"latest"`, a time, an offset, or offsets by partition.
        """
        self._binding().operations.authorize("subscribe", self._permission_name)
        async with aclosing(self._binding().tail.events(checked_start(start, self))) as events:
            async for event in events:
                yield event

    def subscribe(
        self,
        *,
        group: str,
        ordered: bool = True,
        concurrency: int = 64,
        **options: Unpack[SubscriptionOptions[E]],
    ) -> SubscribeDecorator[E]:
        """Return a decorator that makes a function, `async` or plain, the handler of consumer group `group`.

        A handler may run again for the same event, but its writes to maps and its publishes happen once. If
        the handler takes a transaction as its second argument, these effects are also atomic.

        A failing event is retried, and finally becomes a dead letter. Meanwhile, only events with the same
        key wait. `Unavailable`, `Overloaded` and `DeadlineExceeded` count as outages, and are retried without
        limit.

        Args:
            group: The consumer group. Every group receives every event, and the nodes share its partitions.
                On an external Kafka topic, this is Kafka's consumer group, and continues at its offsets.
            ordered: Whether events with the same key are handled in order. In a topic with one partition,
                that includes the events without a key.
            concurrency: How many handlers run at a time for each partition. A plain handler uses at most half
                of a node's threads.
            **options: `start`, `retry`, `repeatable`, `dead_letter`, `timeout_s` and `handover_s`: see
                `SubscriptionOptions`.
        """
        return self._subscribing("value", group=group, ordered=ordered, concurrency=concurrency, **options)

    def subscribe_events(
        self,
        *,
        group: str,
        ordered: bool = True,
        concurrency: int = 64,
        **options: Unpack[SubscriptionOptions[E]],
    ) -> SubscribeDecorator[Event[E]]:
        """Like `subscribe`, for a handler that gets the whole `Event`, with its key, time and attempt."""
        return self._subscribing("event", group=group, ordered=ordered, concurrency=concurrency, **options)

    def subscribe_many(
        self,
        *,
        group: str,
        most: int = 100,
        within_s: float | timedelta = 0.05,
        **options: Unpack[SubscriptionOptions[E]],
    ) -> SubscribeDecorator[Sequence[E]]:
        """Like `subscribe`, for a handler that receives a batch of up to `most` events from one partition.

        If the handler fails, it is called again with each event alone, so that only the bad event becomes a
        dead letter. But once the handler has had an effect outside a transaction, the batch is no longer
        split: it is retried, dead-lettered and replayed as a whole.

        Args:
            group: The consumer group. Every group receives every event, and the nodes share its partitions.
                On an external Kafka topic, this is Kafka's consumer group, and continues at its offsets.
            most: The largest batch, up to 1,000.
            within_s: The most seconds that a batch waits to fill.
            **options: `start`, `retry`, `repeatable`, `dead_letter`, `timeout_s` and `handover_s`: see
                `SubscriptionOptions`.
        """
        return self._subscribing("batch", group=group, most=most, within_s=within_s, **options)

    def subscribe_many_events(
        self,
        *,
        group: str,
        most: int = 100,
        within_s: float | timedelta = 0.05,
        **options: Unpack[SubscriptionOptions[E]],
    ) -> SubscribeDecorator[Sequence[Event[E]]]:
        """Like `subscribe_many`, for a handler that gets each whole `Event`, with its key and headers."""
        return self._subscribing("event batch", group=group, most=most, within_s=within_s, **options)

    def _subscribing(self, gives: HandlerArgument, **options: Any) -> SubscribeDecorator[Any]:
        _refuse_other_variant(gives, options["group"], options)

        def subscribe(handler: Callable[..., Awaitable[None]]) -> Subscription[E]:
            subscription: Subscription[E] = Subscription(self, handler=handler, gives=gives, **options)
            self._declare(subscription)
            return subscription

        return cast("SubscribeDecorator[E]", subscribe)

    def _binding(self) -> Publisher:
        """Return this topic's `Publisher` on the current node."""
        return bound(Publisher, self)


class Topics(dict[str, BaseTopic[Any]]):
    """The topics of an app by name, for the modules that cannot import `Topic`."""


class _Row(msgspec.Struct, frozen=True, array_like=True):
    """An event in the outbox table of the application's SQL database.

    The topic's format is applied later, by the node that moves the event out of the table.
    """

    value: bytes
    after_s: float
    key: str | None
    headers: list[tuple[str, str]]


_read_row: Callable[[bytes], _Row | dict[str, _Row]] = record_decoder(
    cast("Any", _Row | dict[str, _Row]), "an event in the outbox of a database"
)
"""An event with an id is stored as `{id: row}`, so that a node which would drop the id leaves it waiting."""


class TopicDestination(Destination):
    """A topic as the destination of rows in the outbox table of the application's SQL database."""

    def __init__(self, topic: BaseTopic[Any]) -> None:
        self.name: str = topic.name
        self._topic = topic

    def __repr__(self) -> str:
        return repr(self._topic)

    @property
    def address(self) -> str:
        return f"topic {self.name}"

    def restore(self, payload: bytes) -> Staged:
        stored = _read_row(payload)
        [(id_, row)] = stored.items() if isinstance(stored, dict) else [("", stored)]
        value = self._topic._codec.decode(row.value)
        return _StagedEvent(self._topic, value, row.after_s, row.key, row.headers, id_, is_committed=True)


class _StagedEvent(msgspec.Struct, frozen=True):
    """An event that is waiting to be added to a transaction, as returned by `Topic.event`."""

    topic: BaseTopic[Any]
    value: object
    after_s: float
    key: str | bytes | None
    headers: GivenHeaders
    id: str = ""
    is_committed: bool = False
    """Whether the event comes from the outbox table of a SQL database."""

    def stage(self, draft: Draft) -> None:
        topic = self.topic
        with IS_COMMITTED.set(self.is_committed):
            write = topic._staged(self.value, self.after_s, self.key, self.headers, self.id).write
        once = topic._identified(self.id, self.value, self.key) if self.id else None
        publisher = topic._binding().sender

        async def add(draft: Draft) -> None:
            if once is None or await publisher.draft_id(draft, once):
                draft.outgoing.append(await write())

        draft.defer(object(), add)
        draft.ask("publish", self.topic.name, self.value, self.after_s, self.key, dict(self.headers))

    def serialize(self, authorize: Authorize) -> Serialized:
        topic = self.topic
        try:
            value = topic._codec.encode(self.value)
            topic._check_format(self.value)
        except UNENCODABLE as error:
            raise InvalidArgument(f"an event of the topic {topic.name!r}: {error}") from error
        key = topic._key_for(self.value, self.key, len(topic._payload_hook.encode(value)))
        headers = _header_strings(self.headers)
        # Validate the headers now: an outbox row that a node rejects would block all later rows of its key.
        merged_headers({}, headers, is_external=bool(topic.at))
        authorize("publish", topic._permission_name, key)
        row = _Row(value, event_delay(self.after_s), None if self.key is None else key, headers)
        # The number of partitions of an external topic is not known without its broker.
        lane = key or ("/" if topic._orders_keyless and not topic.at else "")
        return Serialized(topic._destination, encode({self.id: row} if self.id else row), lane, bool(self.id))


def _header_strings(given: GivenHeaders) -> list[tuple[str, str]]:
    pairs = []
    items = given.items() if isinstance(given, Mapping) else given
    for name, value in items:
        if type(name) is not str or not isinstance(value, (str, bytes)):
            raise InvalidArgument(
                f"a header must have a str name and a str or bytes value, got {(name, value)!r:.80}"
            )
        pairs.append((name, as_text(value) if isinstance(value, bytes) else value))
    return pairs


def merged_headers(
    own: Mapping[str, str], given: GivenHeaders, *, is_external: bool
) -> tuple[tuple[str, str], ...]:
    """Merge the format's headers with the publisher's, which take precedence.

    In an external topic, other programs identify an event by its `id` header. In Coterie's own topics, only
    `publish(id=...)` sets an event's id, because only that checks that the id is new.
    """
    pairs = []
    for name, text in _header_strings(given):
        if name == ID and not is_external:
            pairs.append((APPLICATION_ID, text))
        else:
            pairs.append((escaped(name), text))
    size = sum(len(f"{name}{text}".encode()) for name, text in pairs)
    if size > _MAX_HEADER_BYTES:
        raise InvalidArgument(f"the headers of an event have {size} bytes; the limit is {_MAX_HEADER_BYTES}")
    names = {name for name, _ in pairs}
    return (*(each for each in own.items() if each[0] not in names), *pairs)


class SubscriptionOptions[E](TypedDict, total=False):
    """The options that `subscribe` and its variants have in common."""

    start: Start
    """Where a new group starts reading; `"earliest"` by default. An existing group resumes where it was."""
    retry: Retry
    """How often a failing event is attempted, and the backoff between attempts. Ten attempts by default."""
    repeatable: bool
    """Whether the handler is safe to run again from the top.

    If so, it needs no journal and cannot diverge.
    """
    dead_letter: BaseTopic[E] | bool
    """Where an event goes after its last attempt. `True`, the default, is the topic's own `dead_letters`.

    With `False` the event is retried forever, and later events with the same key wait for it.
    """
    timeout_s: float | timedelta
    """The handler's timeout. Exceeding it cancels and fails the attempt. 300 by default; may be `inf`."""
    handover_s: float | timedelta
    """How long a running handler may continue when its partition moves to another node. 1 by default."""


class SubscribeDecorator[E](Protocol):
    """The decorator that `subscribe` returns.

    If the handler takes a transaction, its writes and publishes are committed together.
    """

    @overload
    def __call__(self, handler: Callable[[E], Awaitable[None] | None], /) -> Subscription[Any]: ...
    @overload
    def __call__(self, handler: Callable[[E, Transaction], Awaitable[None]], /) -> Subscription[Any]: ...


class Subscription[E](Synchronous):
    """A consumer group's subscription to a topic: the handler and its options."""

    def __init__(
        self,
        topic: BaseTopic[E],
        group: str,
        handler: Callable[..., Awaitable[None]],
        *,
        gives: HandlerArgument,
        start: Start = "earliest",
        retry: Retry | None = None,
        repeatable: bool = False,
        dead_letter: BaseTopic[E] | bool = True,
        timeout_s: float | timedelta = 300.0,
        handover_s: float | timedelta = 1.0,
        ordered: bool = True,
        concurrency: int = 1,
        most: int = 1,
        within_s: float | timedelta = 0.0,
        decodes: bool = True,
    ) -> None:
        """Only Coterie calls this constructor."""
        timeout_s = in_seconds(timeout_s)
        handover_s = in_seconds(handover_s)
        within_s = in_seconds(within_s)
        if is_plain(handler) and _takes_transaction(handler):
            raise InvalidConfiguration(f"a handler that takes a transaction must be `async def`: {handler!r}")
        self._declared = handler
        handler = as_async(handler)
        checked_function(f"the handler of {topic!r}", handler, "event")
        self.topic: BaseTopic[E] = topic
        self.group: str = _checked_group(group, topic)
        self.name: str = f"{group}/{topic.name}"
        """`group/topic`, which identifies the subscription in partition plans and cursors."""
        of = f"of the subscription {self.name}"
        Range(1, _MAX_EVENTS, unit="events at once").whole(f"concurrency {of}", concurrency)
        self.start: Start = checked_start(start, topic)
        self._gives: HandlerArgument = gives
        self._decodes: bool = decodes
        """Whether the `EventRange` that the handler receives includes decoded values."""
        self._batches: bool = gives in {"batch", "event batch", "range"}
        self.ordered: bool = ordered
        self._order: Order = "key" if ordered else "none"
        if gives == "range":
            self._order = "partition"
        self.concurrency: int = 1 if self._batches else concurrency
        self.repeatable: bool = repeatable
        self.dead_letter: BaseTopic[E] | None = _dead_letter_topic(topic, dead_letter)
        self.retry: RetryPolicy = _retry_policy(retry, gives_up=self.dead_letter is not None)
        if retry is not None and gives != "range":  # The policy of a view is not the user's.
            _check_retry(retry, self.name, gives_up=self.dead_letter is not None)
        self.timeout_s: float = Range(above=0, most=math.inf).number(f"timeout_s {of}", timeout_s)
        self.handover_s: float = Range(0).number(f"handover_s {of}", handover_s)
        self.most: int = Range(1, _MAX_EVENTS, unit="events").whole(f"most {of}", most)
        self.within_s: float = Range(0, 60).number(f"within_s {of}", within_s)
        self.handler: Callable[..., Awaitable[None]] = handler
        self._transaction: Transactional[[Any], None] | None = None
        """The handler wrapped as a transaction, or None if it does not take one."""
        if _takes_transaction(handler):

            async def handle(txn: Transaction, event: object) -> None:
                await handler(event, txn)

            handle.__qualname__ = getattr(handler, "__qualname__", self.name)
            self._transaction = Transactional(handle)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingSubscription[E]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def __repr__(self) -> str:
        return f"<subscription {self.name}>"

    @needs_no_node
    async def __call__(self, event: E | Sequence[E]) -> None:
        """Call the handler directly, in a transaction if it takes one. This is meant for tests."""
        if self._transaction is None:
            await self.handler(event)
        else:
            await self._transaction(event)

    async def lag(self) -> int:
        """Return the approximate number of events that the group has not handled yet."""
        return await self.topic._binding().lag(self.name, self.start)


def _checked_group(group: str, topic: BaseTopic[Any]) -> str:
    if not topic.at:
        return checked_name("a group", group)
    if type(group) is not str or not _EXTERNAL_GROUP.fullmatch(group):
        raise InvalidConfiguration(
            "the name of a group must be a letter or a digit, followed by up to 199 letters, digits, "
            f"or any of _$.:-, got {group!r}"
        )
    return group


def _retry_policy(retry: object, *, gives_up: bool) -> RetryPolicy:
    if not isinstance(retry, Retry | None):
        raise InvalidConfiguration(f"retry must be a Retry, got {retry!r}", hint="write Retry(attempts=5)")
    policy = RetryPolicy() if retry is None else retry._applied_to(RetryPolicy())
    return policy if gives_up else replace(policy, attempts=math.inf)


def _check_retry(retry: Retry, subscription: str, *, gives_up: bool) -> None:
    retry._check_for_work("subscription", subscription)
    retry._check_in_memory(f"the subscription {subscription}")
    if gives_up:
        return
    where = f"on the subscription {subscription}, which has no dead letters and so retries forever"
    hint = "remove it, or give the subscription a dead_letter topic"
    retry._refuse_selection(where, hint=hint)
    if retry.attempts is not None:
        refuse_option("attempts= of Retry", where, hint=hint)


def _refuse_other_variant(gives: HandlerArgument, group: str, options: Mapping[str, object]) -> None:
    """Refuse the options of `subscribe` in `subscribe_many`, and the reverse."""
    if gives in {"batch", "event batch"}:
        ignored = {"concurrency"}
        hint = "each partition handles one batch at a time"
    else:
        ignored = {"most", "within_s"}
        hint = "for batches, use subscribe_many"
    for option in sorted(ignored & options.keys()):
        refuse_option(f"{option}=", f"on the subscription of the group {group}", hint=hint)


def _takes_transaction(handler: Callable[..., object]) -> bool:
    """Return whether a handler's second parameter is a transaction.

    Raises `InvalidConfiguration` if any further parameter has no default.
    """
    signature = signature_of(handler)
    parameters = signature.parameters.values()
    second = [each for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD][1:2]
    takes = any(each.default is each.empty or "Transaction" in str(each.annotation) for each in second)
    try:
        signature.bind(*range(2 if takes else 1))
    except TypeError as error:  # Fail now, or every event would become a dead letter.
        raise InvalidConfiguration(
            f"a handler must take an event and optionally a transaction, but {handler!r} is {error}"
        ) from None
    return takes


def _dead_letter_topic[E](topic: BaseTopic[E], given: BaseTopic[E] | bool) -> BaseTopic[E] | None:
    if isinstance(given, bool):
        if given and not topic._holds_dead_letters:
            return topic.dead_letters
        return None
    if given is topic or not topic._is_like(given):
        raise InvalidConfiguration(
            f"the dead letters of {topic!r} cannot go to {given!r}",
            hint="dead_letter= takes True, False, or another topic of the app with the same type and format;"
            " with a payload codec, both must be external or neither",
        )
    return given
