"""`TopicDefinition`: a topic's name, partitions and event type, and the decoding of its records."""

import inspect
from collections.abc import Callable, Mapping
from typing import TypeForm, Union, cast, get_args, get_origin
from urllib.parse import urlsplit

from coterie._core.codec.hooks import type_name
from coterie._core.codec.payloads import PLAIN_PAYLOADS, PayloadHook, UndecodablePayload
from coterie._core.codec.values import Codec, codec_for
from coterie._core.kernel.declarations import checked_name
from coterie._core.ports.log import Record
from coterie._core.ranges import Range
from coterie.engines.api.external import TOMBSTONE
from coterie.errors import CoterieError, InvalidArgument, InvalidConfiguration, Outcome, Unavailable

from .events import LOCAL_SCHEMA, WITHOUT_REGISTRY
from .formats.avro import Avro
from .formats.base import CloudEvents, Format, Json, MessagePack, TypedFormat, when_ready
from .formats.protobuf import Protobuf

_MAX_PARTITIONS = 1024
_DEAD = "-dead"


class TopicDefinition[E]:
    """The declared settings of a topic.

    With `holds_dead_letters`, this defines the dead-letter topic of the topic `name`.
    """

    def __init__(
        self,
        name: str,
        tp: TypeForm[E],
        *,
        key: Callable[[E], str] | None,
        partitions: int,
        retention_s: float,
        at: str = "",
        format: Format | None = None,  # noqa: A002
        settings: Mapping[str, object] | None = None,
        payload_hook: PayloadHook = PLAIN_PAYLOADS,
        wait_for_groups: bool = True,
        holds_dead_letters: bool = False,
    ) -> None:
        self.name: str = checked_name("a topic", name) + (_DEAD if holds_dead_letters else "")
        """The name under which it is declared."""
        Range(1, _MAX_PARTITIONS).whole(f"partitions of the topic {name!r}", partitions)
        Range(1).number(f"retention_s of the topic {name!r}", retention_s)
        check_plain_functions(f"the topic {name!r}", key=key)
        if not isinstance(format, Format | None):
            raise InvalidConfiguration(f"format must be a format such as Json(), got {format!r}")
        if settings and not at:
            raise InvalidConfiguration(f"settings= of the topic {name!r} requires at=, the URL of its broker")
        self._payload_hook: PayloadHook = PLAIN_PAYLOADS if at else payload_hook
        self._holds_foreign_events: bool = bool(at)
        """Whether this is an external topic or its dead-letter topic. Both bypass the payload codec."""
        self.type: TypeForm[E] = tp
        """The type of the events."""
        self._codec: Codec[E] = codec_for(tp, is_strict=True)
        self._declared_partitions: int = partitions
        self.partitions: int = partitions
        """The current number of partitions. A newer app version, or an external owner, may add more."""
        self.wait_for_groups: bool = wait_for_groups
        self.retention_s: float = retention_s
        self.at: str = at
        """The URL of the topic, if it belongs to other programs."""
        self.settings: Mapping[str, object] = dict(settings or {})
        url = urlsplit(at)
        unbound = format
        if unbound is None:
            unbound = Json() if at else MessagePack()
        self.format: Format = unbound.bind(self._codec, url.path.strip("/") or name)
        self._skips_types: bool = (
            bool(at) and isinstance(self.format, TypedFormat) and self.format._types.is_union
        )
        """Whether readers skip the events whose type the format does not list."""
        self._listed_types: frozenset[str] = frozenset()
        """The names of the types that readers do not skip, if they skip any."""
        if self._skips_types:
            self._listed_types = frozenset(cast("TypedFormat", self.format)._types.codecs)
        self._has_keys: bool = key is not None or bool(at)
        self._native = type(self.format) is MessagePack and not at
        self._reads_back: bool = type(self.format) in {Avro, CloudEvents, Json, MessagePack, Protobuf}
        """Whether the format validates an event, by reading what it has written. A subclass may not."""
        members = get_args(tp) if get_origin(tp) is Union else (tp,)
        self._classes: set[type] = {each for each in members if isinstance(each, type)}
        """The classes whose instances need no conversion to the topic's type."""
        self.key: Callable[[E], str] | None = key
        self._holds_dead_letters: bool = holds_dead_letters

    def __repr__(self) -> str:
        return f"<topic {self.name}>"

    @property
    def _orders_keyless(self) -> bool:
        """Whether events without a key keep their order. Dead letters are unrelated, so they need none."""
        return self.partitions == 1 and not self._holds_dead_letters

    @property
    def _encoding(self) -> tuple[object, ...]:
        """The settings that determine how records are decoded: event type, format and payload codec."""
        return self.type, type(self.format), self._payload_hook.is_active

    @property
    def _permission_name(self) -> str:
        """The topic name for permission checks. A dead-letter topic uses the name of its source topic."""
        return self.name.removesuffix(_DEAD) if self._holds_dead_letters else self.name

    def _plain(self, record: Record) -> Record:
        """Decode a record's value with the payload codec (e.g. decrypt it), or raise `Unavailable`."""
        if self._holds_foreign_events:
            return record
        try:
            return Record(self._payload_hook.decode(record.value), record.key, record.headers)
        except UndecodablePayload as error:  # The event may be valid, and only the decryption key missing.
            raise Unavailable(error.message, hint=error.hint, outcome=Outcome.NOT_APPLIED) from None

    def _decode(self, record: Record) -> E:
        """Return the event that a record holds; raise `InvalidArgument` if it is of another type."""
        if self._payload_hook.is_active:
            return self._decode_plain(self._plain(record))
        try:
            return self._decode_plain(record)
        except Exception:
            self._plain(record)  # This raises if a version of the program with a codec has published it.
            raise

    def _decode_plain(self, record: Record) -> E:
        """Decode the event in a record whose payload codec has already been undone by `_plain`."""
        if self._native:
            return self._codec.decode(record.value)
        if not record.value and TOMBSTONE in record.headers:
            try:
                return self._codec.validate(None)
            except InvalidArgument:
                hint = f"declare the topic with the type {type_name(self.type)} | None"
                raise InvalidArgument("the event is a tombstone, which has no value", hint=hint) from None
        if WITHOUT_REGISTRY in record.headers:
            return self._codec.decode(record.value)
        return self._format_of(record).decode(self._codec, record.value, dict(record.headers))

    def _format_of(self, record: Record) -> Format:
        if LOCAL_SCHEMA in record.headers:
            return self.format._local or self.format
        return self.format

    def _type_name(self, record: Record) -> str:
        """Return the name of a record's type, or "" if readers never skip it. May raise `SchemaPending`."""
        if not self._skips_types or WITHOUT_REGISTRY in record.headers:
            return ""
        typed = cast("TypedFormat", self._format_of(record))
        try:
            return typed.type_of(record.value, dict(record.headers))
        except InvalidArgument, InvalidConfiguration:  # Decoding fails too, and makes it a dead letter.
            return ""

    def _unlisted_type(self, record: Record) -> str:
        """Return the name of a record's type if readers skip it, or else "". May raise `SchemaPending`."""
        name = self._type_name(record)
        return "" if name in self._listed_types else name

    async def _decoded(self, record: Record, *, is_plain: bool = False) -> E:
        """Like `_decode` or `_decode_plain`, but wait for the schema if the format has to look it up."""
        try:
            return await when_ready(self._decode_plain if is_plain else self._decode, record)
        except CoterieError:
            raise
        except Exception as error:  # From the program's own type or format. One event must not stop a reader.
            raise InvalidArgument(
                f"cannot decode an event of the topic {self.name!r}: "
                f"its type or format raised {type(error).__name__}"
            ) from error


def check_plain_functions(owner: str, **functions: object) -> None:
    """Raise `InvalidConfiguration` unless each argument is None or a function that is not `async`."""
    for name, function in functions.items():
        if function is not None and (not callable(function) or inspect.iscoroutinefunction(function)):
            raise InvalidConfiguration(
                f"{name}= of {owner} must be a function that is not async, got {function!r}"
            )
