"""What a topic can do, and the subscriptions of the groups that handle its events."""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import tee
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    NamedTuple,
    Protocol,
    Self,
    TypeAlias,
    TypedDict,
    TypeVar,
    Unpack,
    cast,
    overload,
)

import msgspec
from msgspec.structs import replace

from coterie import Retry, Transaction
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.lowlevel import (
    TOMBSTONE,
    UNENCODABLE,
    Authorize,
    Destination,
    Draft,
    Put,
    Range,
    Record,
    RetryPolicy,
    Serialized,
    Staged,
    Synchronous,
    Transactional,
    as_async,
    as_text,
    bound,
    checked_function,
    checked_name,
    is_plain,
    record_decoder,
    recording,
    signature_of,
    validate_key,
)

from . import forms
from .definition import TopicDefinition
from .events import ID, PROGRAMS_ID, Event, checked_id, encode, escaped
from .formats import Format, MessagePack, SchemaPending, when_ready
from .outbox import checked_delay
from .positions import Start, checked_start
from .progress import Order
from .publishing import Publisher
from .tracing import producing, with_context

__all__ = [
    "BaseTopic",
    "EventWrite",
    "GivenHeaders",
    "Subscribing",
    "Subscription",
    "SubscriptionOptions",
    "Topics",
]

E = TypeVar("E")
E_co = TypeVar("E_co", covariant=True)

GivenHeaders: TypeAlias = Mapping[str, str | bytes] | Sequence[tuple[str, str | bytes]]
"""Headers as a publisher gives them. In pairs, a name can be repeated."""
Gives: TypeAlias = Literal["value", "event", "batch", "stretch"]
"""What a handler gets: a value, an `Event`, a list of values, or a `Stretch` of a partition."""

_MAX_AT_ONCE = 1000
_MAX_BYTES = 900_000
_MAX_HEADER_BYTES = 32_000


class EventWrite(NamedTuple):
    """An event of about `size` bytes that has been checked, and that a commit is to publish."""

    size: int
    write: Callable[[], Awaitable[tuple[Put, Callable[[], None]]]]
    """Returns the write that publishes the event, and the function to call when that is committed."""


class BaseTopic(TopicDefinition[E], Destination):
    """All of a `Topic` except for its constructor, which needs the block and so cannot be imported by it."""

    max_bytes: int = _MAX_BYTES
    """The size limit of one event. A ledger lowers it."""
    _declare: Callable[[Subscription[Any]], object]
    """Adds a subscription to the app."""

    @property
    def address(self) -> str:
        """The name of the topic in the outbox of the program's own tables."""
        return f"topic {self.name}"

    def make_internal(self) -> None:
        """Turn an external topic into one of the app's own, for the simulator, which has no brokers."""
        if self.at:
            self.at = ""
            self.format: Format = MessagePack()
            self.dead_letters.format = self.format

    @functools.cached_property
    def dead_letters(self) -> Self:
        """The events that no attempt could handle. Their `headers` say which group has failed, and why."""
        letters = copy.copy(self)
        TopicDefinition.__init__(
            letters,
            self.name,
            self.type,
            key=self.key,
            partitions=1,
            retention_s=self.retention_s,
            format=self.format,
            payload_hook=self.payload_hook,
            holds_dead_letters=True,
        )
        letters.holds_foreign_events, letters.max_bytes = self.holds_foreign_events, _MAX_BYTES
        return letters

    def is_like(self, other: object) -> bool:
        """Return whether `other` is a topic that can hold the records of this one."""
        return isinstance(other, BaseTopic) and other.layout == self.layout

    @property
    def with_dead_letters(self) -> tuple[Self, Self]:
        """The topic, and that of its dead letters."""
        return self, self.dead_letters

    def event(
        self, value: E, *, after_s: float = 0.0, key: str | bytes | None = None, headers: GivenHeaders = ()
    ) -> Staged:
        """Return an event for `txn.add` or `db.add`, which publish it once, and only if they commit.

        Events with the same key keep the order in which they were added. The options are those of `publish`.
        With `db.add`, `after_s` counts from the moment when a node takes the event out of the database.
        """
        return _StagedEvent(self, value, after_s, key, headers)

    def restore(self, payload: bytes) -> Staged:
        """Return the event that `db.add` has stored as `payload`."""
        row = _read_row(payload)
        return self.event(self.codec.decode(row.value), after_s=row.after_s, key=row.key, headers=row.headers)

    def staged(self, event: E, after_s: float, key: str | bytes | None, headers: GivenHeaders) -> EventWrite:
        """Check an event for a transaction or an actor, and return what makes its write."""
        record, publisher = self._authorized(self.outgoing(event, key, headers)), self.binding().sender
        with producing("create", self.name) as span:
            record = with_context(span, record)

        async def write() -> tuple[Put, Callable[[], None]]:
            put, partition = await publisher.stage(record, await publisher.outbox.due(after_s))
            return put, partial(publisher.wake, partition)

        return EventWrite(len(record.value), write)

    async def publish(
        self,
        event: E,
        *,
        id: str = "",  # noqa: A002
        after_s: float = 0.0,
        key: str | bytes | None = None,
        headers: GivenHeaders = (),
    ) -> None:
        """Publish `event`. It is stored when this returns.

        If an event with the same `id` was published within the last day, this does nothing. With `after_s`,
        subscribers get it so many seconds later. If the outcome of an error is unknown, and you publish
        again without an `id`, subscribers may get the event twice. In a handler, a workflow step or an
        idempotent call, it is published once however often that code runs. Raises `Overloaded` if too many
        events wait for the engine.

        `key` replaces the key that the topic would compute. `headers` are a mapping or pairs. In an external
        topic, the event `None` is a tombstone.
        """
        id_ = "" if id == "" else checked_id(id)
        try:
            outgoing = self.outgoing(event, key, headers)
        except SchemaPending:
            outgoing = await when_ready(self.outgoing, event, key, headers)
        publisher = self.binding()
        if publisher.operations.is_restricted:
            self._authorized(outgoing)
        known_as = event, key, headers and dict(headers)
        with producing("send", self.name) as span:
            await publisher.sender.publish(with_context(span, outgoing), id_, after_s, known_as)

    async def publish_many(self, events: Iterable[E]) -> None:
        """Publish `events`, as fast as the engine takes them. If this fails, some may be published."""
        await self.format.prepare()
        events, known = tee(events) if recording() else (events, iter(()))
        publisher, records = self.binding(), map(self.outgoing, events)
        if publisher.operations.is_restricted:
            records = map(self._authorized, records)
        with producing("send", self.name) as span:
            await publisher.sender.publish_many(
                map(partial(with_context, span), records) if span.carrier else records,
                ((event, None, ()) for event in known),
            )

    def _authorized(self, record: Record) -> Record:
        self.binding().operations.authorize("publish", self.ruled_as, record.key)
        return record

    def outgoing(self, event: E, key: str | bytes | None = None, headers: GivenHeaders = ()) -> Record:
        """Return an event as it is stored; raise `InvalidArgument` if it is of another type."""
        try:
            own: Mapping[str, str] = {}
            if self._native:
                value = self.codec.encode_valid(event)
            elif (checked := self.codec.validate(event)) is None and self.at:
                value, own = b"", dict([TOMBSTONE])
            else:
                value, own = self.format.encode(self.codec, checked)
        except InvalidConfiguration:  # It is a `ValueError` too, but the event is not to blame.
            raise
        except UNENCODABLE as error:
            raise InvalidArgument(f"an event of the topic {self.name!r}: {error}") from error
        value = self.payload_hook.encode(value)
        key = self.key_for(event, key, len(value))
        merged = _merged(own, headers, is_external=self.is_external) if headers else (*own.items(),)
        return Record(value, key, merged)

    def key_for(self, event: E, key: str | bytes | None, size: int) -> str:
        """Return the stored key of an event of `size` bytes; raise `InvalidArgument` if either is unfit."""
        if size > self.max_bytes:
            raise InvalidArgument(
                f"an event of the topic {self.name!r} has {size} bytes; the limit is {self.max_bytes}",
                hint="put what is large elsewhere, and publish where it is",
            )
        if key is None:
            key = "" if self.key is None else self.key(event)
        if isinstance(key, bytes):
            key = as_text(key)
        if type(key) is not str or len(key) > 200:
            raise InvalidArgument(
                f"the key of an event must be text of up to 200 characters, not {key!r:.60}"
            )
        if not key.isprintable():  # Here, or the Log would refuse all events of the same append.
            validate_key(key, _MAX_BYTES)
        return key

    async def read(self, *, start: Start = "latest") -> AsyncIterator[Event[E]]:
        """Yield events as they are published, without a group: every reader gets all of them.

        Events with the same key come in order. It logs a warning for events that it cannot decode or that
        retention has deleted, and continues with the next.
        """
        self.binding().operations.authorize("subscribe", self.ruled_as)
        async with aclosing(self.binding().tail.events(checked_start(start, self))) as events:
            async for event in events:
                yield event

    def subscribe(
        self,
        *,
        group: str,
        ordered: bool = True,
        concurrency: int = 64,
        **options: Unpack[SubscriptionOptions[E]],
    ) -> Subscribing[E]:
        """Make a function, `async` or plain, the handler of `group`. Each group gets each event.

        The nodes share the partitions, and run up to `concurrency` handlers for each. Events with the same
        key are handled in order. `ordered=False` drops that order, and lets nodes without a partition help.

        A handler may run again for the same event, but what it writes to maps and publishes happens once.
        If it takes a transaction as its second argument, these effects are also atomic.

        A failing event is retried and then goes to the dead letters. Meanwhile only its key waits.
        `Unavailable`, `Overloaded` and `DeadlineExceeded` are outages, and are retried without limit.
        The options are `start`, `retry`, `repeatable`, `dead_letter`, `timeout_s`, `handover_s` and `native`:
        see `SubscriptionOptions`.
        """
        return self._subscribing("value", group=group, ordered=ordered, concurrency=concurrency, **options)

    def subscribe_events(
        self,
        *,
        group: str,
        ordered: bool = True,
        concurrency: int = 64,
        **options: Unpack[SubscriptionOptions[E]],
    ) -> Subscribing[Event[E]]:
        """Like `subscribe`, for a handler that gets the whole `Event`, with its key, time and attempt."""
        return self._subscribing("event", group=group, ordered=ordered, concurrency=concurrency, **options)

    def subscribe_many(
        self,
        *,
        group: str,
        most: int = 100,
        within_s: float = 0.05,
        **options: Unpack[SubscriptionOptions[E]],
    ) -> Subscribing[Sequence[E]]:
        """Like `subscribe`, for a handler that gets up to `most` events of a partition at once.

        A batch waits up to `within_s` to fill. If it fails, the handler gets each event alone, so that only
        the bad one goes to the dead letters. But once the handler has had an effect outside of a
        transaction, the batch stays as it is: it is retried, given up and replayed as a whole.
        """
        return self._subscribing("batch", group=group, most=most, within_s=within_s, **options)

    def _subscribing(self, gives: Any, **options: Any) -> Subscribing[Any]:

        def subscribe(handler: Any) -> Subscription[E]:
            subscription: Subscription[E] = Subscription(self, handler=handler, gives=gives, **options)
            self._declare(subscription)
            return subscription

        return cast("Subscribing[E]", subscribe)

    def binding(self) -> Publisher:
        """Return what publishes on the node that the calling code runs on."""
        return bound(Publisher, self)


class Topics(dict[str, BaseTopic[Any]]):
    """The topics of an app by name, for the modules that cannot import `Topic`."""


class _Row(msgspec.Struct, frozen=True, array_like=True):
    """An event in the outbox of the program's own tables. The node that moves it applies the format."""

    value: bytes
    after_s: float
    key: str | None
    headers: list[tuple[str, str]]


_read_row = record_decoder(_Row, "an event in the outbox of a database")


class _StagedEvent(msgspec.Struct, frozen=True):
    """What `Topic.event` returns."""

    topic: BaseTopic[Any]
    value: object
    after_s: float
    key: str | bytes | None
    headers: GivenHeaders

    def stage(self, draft: Draft) -> None:
        write = self.topic.staged(self.value, self.after_s, self.key, self.headers).write

        async def add(draft: Draft) -> None:
            draft.outgoing.append(await write())

        draft.defer(object(), add)
        draft.ask("publish", self.topic.name, self.value, self.after_s, self.key, dict(self.headers))

    def serialize(self, authorize: Authorize) -> Serialized:
        topic = self.topic
        try:
            value = topic.codec.encode_valid(self.value)
        except UNENCODABLE as error:
            raise InvalidArgument(f"an event of the topic {topic.name!r}: {error}") from error
        key = topic.key_for(self.value, self.key, len(topic.payload_hook.encode(value)))
        headers = _as_text(self.headers)
        _merged({}, headers, is_external=topic.is_external)  # A row that a node refuses would block its key.
        authorize("publish", topic.ruled_as, key)
        row = _Row(value, checked_delay(self.after_s), None if self.key is None else key, headers)
        return Serialized(topic, encode(row), key)


def _as_text(given: GivenHeaders) -> list[tuple[str, str]]:
    pairs = []
    for name, value in given.items() if isinstance(given, Mapping) else given:
        if type(name) is not str or not isinstance(value, str | bytes):
            raise InvalidArgument(f"a header must be a name with text or bytes, not {(name, value)!r:.80}")
        pairs.append((name, as_text(value) if isinstance(value, bytes) else value))
    return pairs


def _merged(own: Mapping[str, str], given: GivenHeaders, *, is_external: bool) -> tuple[tuple[str, str], ...]:
    """Return the headers of the format and those of the publisher, which take precedence.

    Other programs name an event by the header `id`. In Coterie's own topics only `publish(id=...)` does so,
    since it sees to it that the id is new.
    """
    pairs = [
        (PROGRAMS_ID if name == ID and not is_external else escaped(name), text)
        for name, text in _as_text(given)
    ]
    if (size := sum(len(f"{name}{text}".encode()) for name, text in pairs)) > _MAX_HEADER_BYTES:
        raise InvalidArgument(f"the headers of an event have {size} bytes; the limit is {_MAX_HEADER_BYTES}")
    names = {name for name, _ in pairs}
    return (*(each for each in own.items() if each[0] not in names), *pairs)


class SubscriptionOptions(TypedDict, Generic[E], total=False):
    """The options that `subscribe`, `subscribe_events` and `subscribe_many` have in common."""

    start: Start
    """Where a new group begins; `"earliest"` by default. A group that exists continues where it was."""
    retry: Retry
    """How often a failing event is tried, and the pauses between. Ten attempts by default."""
    repeatable: bool
    """Whether the handler is safe to run again from the top. Then it needs no journal, and never diverges."""
    dead_letter: BaseTopic[E] | bool
    """Where an event goes after its last attempt. `True`, the default, is the topic's own `dead_letters`.
    With `False` it is never given up, and the later events of its key wait for it."""
    timeout_s: float
    """A handler that takes longer is cancelled, which is a failed attempt. 300 by default; may be `inf`."""
    handover_s: float
    """How long a running handler may take when its partition moves to another node. 1 by default."""
    native: bool
    """Whether to join Kafka's own consumer group of this name, and share the events with other programs."""


class Subscribing(Protocol[E_co]):
    """Makes a handler a subscriber. With a `txn`, what it writes and publishes is one commit."""

    @overload
    def __call__(self, handler: Callable[[E_co], Awaitable[None] | None], /) -> Subscription[Any]: ...
    @overload
    def __call__(self, handler: Callable[[E_co, Transaction], Awaitable[None]], /) -> Subscription[Any]: ...


class Subscription(Synchronous, Generic[E]):
    """The handler of a group for a topic."""

    def __init__(
        self,
        topic: BaseTopic[E],
        group: str,
        handler: Callable[..., Awaitable[None]],
        *,
        gives: Gives,
        start: Start = "earliest",
        retry: Retry | None = None,
        repeatable: bool = False,
        dead_letter: BaseTopic[E] | bool = True,
        timeout_s: float = 300.0,
        handover_s: float = 1.0,
        native: bool = False,
        ordered: bool = True,
        concurrency: int = 1,
        most: int = 1,
        within_s: float = 0.0,
        decodes: bool = True,
    ) -> None:
        if is_plain(handler) and _takes_transaction(handler):
            raise InvalidConfiguration(f"a handler that takes a transaction must be `async def`: {handler!r}")
        handler = as_async(handler)
        checked_function(f"the handler of {topic!r}", handler, "event")
        self.topic: BaseTopic[E] = topic
        self.group: str = checked_name("a group", group)
        self.name: str = f"{group}/{topic.name}"
        """The group and the topic: what plans and cursors call it."""
        of = f"of the subscription {self.name}"
        Range(1, _MAX_AT_ONCE, unit="events at once").whole(f"concurrency {of}", concurrency)
        self.start: Start = checked_start(start, topic)
        self.gives: Gives = gives
        self.decodes: bool = decodes
        """Whether a `Stretch` has values."""
        self.batches: bool = gives in {"batch", "stretch"}
        self.ordered: bool = ordered
        self.order: Order = "partition" if gives == "stretch" else "key" if ordered else "none"
        self.delegates: bool = not ordered
        """Whether nodes without a partition help the owners."""
        self.concurrency: int = 1 if self.batches else concurrency
        self.repeatable: bool = repeatable
        self.dead_letter: BaseTopic[E] | None = _dead_letter_topic(topic, dead_letter)
        self.retry: RetryPolicy = _retry_policy(retry, gives_up=self.dead_letter is not None)
        self.timeout_s: float = Range(above=0, most=math.inf).number(f"timeout_s {of}", timeout_s)
        self.handover_s: float = Range(0).number(f"handover_s {of}", handover_s)
        self.native: bool = native
        self.most: int = Range(1, _MAX_AT_ONCE, unit="events").whole(f"most {of}", most)
        self.within_s: float = Range(0, 60).number(f"within_s {of}", within_s)
        self.handler: Callable[..., Awaitable[None]] = handler
        self.transaction: Transactional[[Any], None] | None = None
        """The handler as a transaction, if it takes one."""
        if _takes_transaction(handler):

            async def handle(txn: Transaction, event: Any) -> None:
                await handler(event, txn)

            handle.__qualname__ = getattr(handler, "__qualname__", self.name)
            self.transaction = Transactional(handle)

    if TYPE_CHECKING:

        @property
        def sync(self) -> forms.BlockingSubscription[E]: ...

    def make_internal(self) -> None:
        """Do without the broker's own consumer group, for the simulator, which has no brokers."""
        self.native = False

    def __repr__(self) -> str:
        return f"<subscription {self.name}>"

    async def __call__(self, event: E | Sequence[E]) -> None:
        """Call the handler, for tests: with a transaction, if it takes one."""
        await (self.handler if self.transaction is None else self.transaction)(event)

    async def lag(self) -> int:
        """Return how many events the group has yet to handle, about."""
        return await self.topic.binding().lag(self.name, self.start)


def _retry_policy(retry: object, *, gives_up: bool) -> RetryPolicy:
    if not isinstance(retry, Retry | None):
        raise InvalidConfiguration(f"retry= takes a Retry, not {retry!r}", hint="write Retry(attempts=5)")
    policy = RetryPolicy() if retry is None else retry.applied_to(RetryPolicy())
    return policy if gives_up else replace(policy, attempts=math.inf)


def _takes_transaction(handler: Callable[..., object]) -> bool:
    """Return whether a handler's second parameter is for a transaction. Others must have defaults."""
    signature = signature_of(handler)
    parameters = signature.parameters.values()
    second = [each for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD][1:2]
    takes = any(each.default is each.empty or "Transaction" in str(each.annotation) for each in second)
    try:
        signature.bind(*range(1 + takes))
    except TypeError as error:  # Otherwise every event would go to the dead letters.
        raise InvalidConfiguration(
            f"a handler takes an event and perhaps a transaction, but {handler!r} is {error}"
        ) from None
    return takes


def _dead_letter_topic(topic: BaseTopic[E], given: BaseTopic[E] | bool) -> BaseTopic[E] | None:
    if isinstance(given, bool):
        return topic.dead_letters if given and not topic.holds_dead_letters else None
    if given is topic or not topic.is_like(given):
        raise InvalidConfiguration(
            f"the dead letters of {topic!r} cannot go to {given!r}",
            hint="dead_letter= takes True, False, or another topic of the app with the same type and format;"
            " with a payload codec, both must be external or neither",
        )
    return given
