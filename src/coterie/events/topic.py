"""`app.topic`: events of one type, which are kept for a while and given to every group that subscribes."""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar, Unpack, cast
from urllib.parse import urlsplit

from ..errors import (
    CorruptData,
    CoterieError,
    InvalidArgument,
    InvalidConfiguration,
    NotRunning,
    Outcome,
    Unavailable,
)
from ..kernel import checked_name
from ..kernel.telemetry.tracing import UNTRACED
from ..kernel.tenancy import tenant_of, tenant_prefix
from ..ports.codec import UNENCODABLE, Codec, codec_for, type_name
from ..ports.codec.encryption import EncryptionKeys, MissingKey
from ..ports.context import CURRENT, current
from ..ports.external import TOMBSTONE, GivenHeaders, as_text
from ..ports.log import Record
from ..ports.store import Put, validate_key
from .events import SEEN, Event, escaped, with_header
from .formats import Format, Json, MessagePack, Pending, when_ready
from .positions import checked_start
from .subscription import Options, Start, Subscribing, Subscription
from .tracing import producing, with_context

if TYPE_CHECKING:
    from .publishing import Publisher

__all__ = ["Topic", "check_plain_functions"]

E = TypeVar("E")


_MAX_BYTES = 900_000
_MAX_HEADER_BYTES = 32_000
_MAX_PARTITIONS = 1024
_DEAD = "-dead"


class Topic(Generic[E]):
    """Events of the type `E`. It is a declaration, and works in any code that runs on a node of the app."""

    def __init__(
        self,
        name: str,
        tp: type[E],
        *,
        key: Callable[[E], str] | None,
        partitions: int,
        retention_s: float,
        subscribe: Callable[[Subscription[Any]], object],
        at: str = "",
        format: Format | None = None,  # noqa: A002
        encrypt: EncryptionKeys | None = None,
        per_tenant: bool = False,
    ) -> None:
        self.name: str = checked_name("a topic", name)
        if type(partitions) is not int or not 1 <= partitions <= _MAX_PARTITIONS:
            raise InvalidConfiguration(
                f"the topic {name!r} must have 1 to {_MAX_PARTITIONS} partitions, not {partitions!r}"
            )
        if not issubclass(type(retention_s), int | float) or not 1 <= retention_s < float("inf"):
            raise InvalidConfiguration(
                f"the topic {name!r} keeps events for 1 s or more, not {retention_s!r}"
            )
        check_plain_functions(f"the topic {name!r}", key=key)
        if not isinstance(format, Format | None):
            raise InvalidConfiguration(f"format= takes a format such as Json(), not {format!r}")
        if at and (per_tenant or encrypt is not None):
            raise InvalidConfiguration(f"the external topic {name!r} cannot be encrypted or kept per tenant")
        self.encrypt: EncryptionKeys | None = encrypt
        self.per_tenant: bool = per_tenant
        self.type: type[E] = tp
        self.codec: Codec[E] = codec_for(tp)
        self.partitions: int = partitions
        self.retention_s: float = retention_s
        self.at: str = at
        """The URL of the topic, if it belongs to other programs."""
        url, unbound = urlsplit(at), format or (Json() if at else MessagePack())
        self.format: Format = unbound.bind(self.codec, url.path.strip("/") or name)
        self.has_keys: bool = key is not None or bool(at) or per_tenant
        self._native = type(self.format) is MessagePack and not at
        self.key: Callable[[E], str] | None = key
        self._subscribe = subscribe
        self.holds_dead_letters: bool = False

    def make_internal(self) -> None:
        """Turn an external topic into one of the app's own, for the simulator, which has no brokers."""
        self.at = ""
        self.format = self.dead_letters.format = MessagePack()

    def __repr__(self) -> str:
        return f"<topic {self.name}>"

    @functools.cached_property
    def dead_letters(self) -> Topic[E]:
        """The events that no attempt could handle. Their `headers` say which group has failed, and why."""
        letters = Topic(
            self.name,
            self.type,
            key=self.key,
            partitions=1,
            retention_s=self.retention_s,
            subscribe=self._subscribe,
            format=self.format,
            encrypt=self.encrypt,
            per_tenant=self.per_tenant,
        )
        letters.name += _DEAD  # It may be longer than a declared name.
        letters.holds_dead_letters = True
        return letters

    def is_like(self, other: object) -> bool:
        """Return whether `other` is a topic that can hold the records of this one."""
        return isinstance(other, Topic) and other.layout == self.layout

    @property
    def layout(self) -> tuple[object, ...]:
        """All that decides how its records are read."""
        return self.type, type(self.format), self.per_tenant, self.encrypt and self._ruled_as

    def tenant_of(self, key: str) -> str:
        """Return the tenant of the event with this stored key; empty unless the topic is per tenant."""
        return tenant_of(key) if self.per_tenant else ""

    @property
    def with_dead_letters(self) -> tuple[Topic[E], Topic[E]]:
        """The topic, and that of its dead letters."""
        return self, self.dead_letters

    def staged(
        self, event: E, after_s: float, key: str | bytes | None, headers: GivenHeaders
    ) -> tuple[Put, Callable[[], None]]:
        """Return the write that publishes an event, and what to call when it is committed."""
        publisher = self.binding().sender
        record = self._authorized(self.outgoing(event, key, headers))
        if (span := producing("create", self.name)) is not None:
            record = with_context(span, record)
            span.end()
        put, partition = publisher.stage(record, after_s)
        return put, partial(publisher.wake, partition)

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
        if not isinstance(id, str):
            raise InvalidArgument(f"the id of an event must be text, not {id!r:.60}", hint="pass str(...)")
        try:
            outgoing = self.outgoing(event, key, headers)
        except Pending:
            outgoing = await when_ready(self.outgoing, event, key, headers)
        publisher = self.binding()
        if publisher.operations.has_rules:
            self._authorized(outgoing)
        # Even in a shared topic, a tenant must not suppress another's event by using its id first.
        id_ = tenant_prefix(self) + id if id and (who := current().principal) and who.tenant else id
        if (span := producing("send", self.name)) is None:
            await publisher.sender.publish(outgoing, id_, after_s)
        else:
            with span:
                await publisher.sender.publish(with_context(span, outgoing), id_, after_s)

    async def publish_many(self, events: Iterable[E]) -> None:
        """Publish `events`, as fast as the engine takes them. If this fails, some may be published."""
        await self.format.prepare()
        publisher, records = self.binding(), map(self.outgoing, events)
        if publisher.operations.has_rules:
            records = map(self._authorized, records)
        with producing("send", self.name) or UNTRACED as span:
            await publisher.sender.publish_many(
                map(partial(with_context, span), records) if span else records
            )

    def _authorized(self, record: Record) -> Record:
        key = record.key.partition("/")[2] if self.per_tenant else record.key  # As the program gave it.
        self.binding().operations.authorize("publish", self._ruled_as, key)
        return record

    @property
    def _ruled_as(self) -> str:
        """The topic whose rules apply: dead letters hold the same events as their topic."""
        return self.name.removesuffix(_DEAD) if self.holds_dead_letters else self.name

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
        if len(value) > _MAX_BYTES:
            raise InvalidArgument(
                f"an event of the topic {self.name!r} has {len(value)} bytes; the limit is {_MAX_BYTES}",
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
        if self.per_tenant:
            key = tenant_prefix(self) + key
        if not key.isprintable():  # Here, or the Log would refuse all events of the same append.
            validate_key(key, _MAX_BYTES)
        if self.encrypt is not None:
            random = self.binding().entropy.secret
            value = self.encrypt.encrypt(value, self._scope(key), key, random, self.tenant_of(key))
        record = Record(value, key, _merged(own, headers) if headers else (*own.items(),))
        call = CURRENT.get(None)
        seen = call is not None and call.session is not None and not self.at and call.session.save()
        return with_header(record, SEEN, seen) if seen else record

    def _scope(self, key: str) -> str:
        return f"topic/{self._ruled_as}/{self.tenant_of(key)}"

    def _decrypted(self, record: Record, keys: EncryptionKeys) -> Record:
        try:
            value = keys.decrypt(record.value, self._scope(record.key), record.key)
        except MissingKey as error:  # The event is fine, so it waits for the key.
            raise Unavailable(error.message, hint=error.hint, outcome=Outcome.NOT_APPLIED) from None
        except CorruptData as error:
            raise InvalidArgument(error.message, hint=error.hint) from None
        return Record(value, record.key, record.headers)

    def decode(self, record: Record) -> E:
        """Return the event that a record holds; raise `InvalidArgument` if it is of another type."""
        if self.encrypt is not None:
            record = self._decrypted(record, self.encrypt)
        if self._native:
            return self.codec.decode(record.value)
        if not record.value and TOMBSTONE in record.headers:
            try:
                return self.codec.validate(None)
            except InvalidArgument:
                hint = f"declare the topic with the type {type_name(self.type)} | None"
                raise InvalidArgument("it is a tombstone, which has no value", hint=hint) from None
        return self.format.decode(self.codec, record.value, dict(record.headers))

    async def decoded(self, record: Record) -> E:
        """Like `decode`, but wait for the schema of the record if the format has to look it up."""
        try:
            return await when_ready(self.decode, record)
        except CoterieError:
            raise
        except Exception as error:  # From the program's own type or format. One event must not stop a reader.
            raise InvalidArgument(f"decoding it raised {type(error).__name__}") from error

    async def read(self, *, start: Start = "latest") -> AsyncIterator[Event[E]]:
        """Yield events as they are published, without a group: every reader gets all of them.

        Events with the same key come in order. It logs a warning for events that it cannot decode or that
        retention has deleted, and continues with the next.
        """
        self.binding().operations.authorize("subscribe", self._ruled_as)
        async with aclosing(self.binding().tail.events(checked_start(start, self))) as events:
            async for event in events:
                yield event

    def subscribe(
        self, *, group: str, ordered: bool = True, concurrency: int = 64, **options: Unpack[Options[E]]
    ) -> Subscribing[E]:
        """Make an `async def` function the handler of `group`. Each group gets each event.

        The nodes share the partitions, and run up to `concurrency` handlers for each. Events with the same
        key are handled in order. If not `ordered`, they are not, and nodes without a partition help, too.

        A handler may run again for the same event, but what it writes to maps and publishes happens once.
        If it takes a transaction as its second argument, these effects are also atomic.

        A failing event is retried and then goes to the dead letters. Meanwhile only its key waits.
        `Unavailable`, `Overloaded` and `DeadlineExceeded` are outages, and are retried without limit.
        The options are `start`, `retry`, `dead_letter`, `timeout_s` and `handover_s`: see `Options`.
        """
        return self._subscribing("value", group=group, ordered=ordered, concurrency=concurrency, **options)

    def subscribe_events(
        self, *, group: str, ordered: bool = True, concurrency: int = 64, **options: Unpack[Options[E]]
    ) -> Subscribing[Event[E]]:
        """Like `subscribe`, for a handler that gets the whole `Event`, with its key, time and attempt."""
        return self._subscribing("event", group=group, ordered=ordered, concurrency=concurrency, **options)

    def subscribe_many(
        self, *, group: str, most: int = 100, within_s: float = 0.05, **options: Unpack[Options[E]]
    ) -> Subscribing[Sequence[E]]:
        """Like `subscribe`, for a handler that gets up to `most` events of a partition at once.

        A batch waits up to `within_s` to fill. If it fails, the handler gets each event alone, so that only
        the bad one goes to the dead letters. Events may come again in a different batch: so only what the
        handler does through its transaction happens once.
        """
        return self._subscribing("batch", group=group, most=most, within_s=within_s, **options)

    def _subscribing(self, gives: Any, **options: Any) -> Subscribing[Any]:
        if self.per_tenant and gives == "batch":
            raise InvalidConfiguration(f"a batch of {self!r} would mix tenants", hint="use subscribe")

        def subscribe(handler: Any) -> Subscription[E]:
            subscription: Subscription[E] = Subscription(self, handler=handler, gives=gives, **options)
            self._subscribe(subscription)
            return subscription

        return cast("Subscribing[E]", subscribe)

    def binding(self) -> Publisher:
        """Return what publishes on the node that the calling code runs on."""
        found: Publisher | None = current().bindings.get(self)
        if found is None:
            raise NotRunning(f"the topic {self.name!r} is not declared by the app that runs here")
        return found


def check_plain_functions(owner: str, **functions: object) -> None:
    """Raise `InvalidConfiguration` unless each argument is None or a function that is not `async`."""
    for name, function in functions.items():
        if function is not None and (not callable(function) or inspect.iscoroutinefunction(function)):
            raise InvalidConfiguration(
                f"{name}= of {owner} must be a function that is not async, not {function!r}"
            )


def _merged(own: Mapping[str, str], given: GivenHeaders) -> tuple[tuple[str, str], ...]:
    """Return the headers of the format and those of the publisher, which take precedence."""
    pairs = []
    for name, value in given.items() if isinstance(given, Mapping) else given:
        if type(name) is not str or not isinstance(value, str | bytes):
            raise InvalidArgument(f"a header must be a name with text or bytes, not {(name, value)!r:.80}")
        pairs.append((escaped(name), as_text(value) if isinstance(value, bytes) else value))
    if (size := sum(len(f"{name}{text}".encode()) for name, text in pairs)) > _MAX_HEADER_BYTES:
        raise InvalidArgument(f"the headers of an event have {size} bytes; the limit is {_MAX_HEADER_BYTES}")
    names = {name for name, _ in pairs}
    return (*(each for each in own.items() if each[0] not in names), *pairs)
