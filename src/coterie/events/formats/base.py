"""The `Format` base class, and the event formats that need no schema registry."""

import asyncio
import copy
import string
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, Self
from urllib.parse import quote, unquote

import msgspec

from coterie._core.codec.hooks import UNREADABLE, type_name
from coterie._core.codec.values import Codec
from coterie._core.ports.engine import EngineDescriptor
from coterie._core.ports.log import Record
from coterie.errors import InvalidArgument, InvalidConfiguration, Outcome, Unavailable

from .event_types import EventTypes, TypeNames
from .round_trips import check_read_back
from .shapes import SCALARS, Shape

Headers = Mapping[str, str]

_CONTENT_TYPE = "content-type"
_PREFIX_BYTES = {b"\0": 5, b"\1": 17}
"""The length of a schema registry's prefix, by its first byte. No JSON text begins with these bytes."""


class SchemaPending(Unavailable):
    """A format cannot encode or decode an event until `lookup` has finished."""

    def __init__(self, message: str, lookup: Future[Any]) -> None:
        super().__init__(message, outcome=Outcome.NOT_APPLIED)
        self.lookup: Future[Any] = lookup


async def when_ready[E](convert: Callable[..., E], *arguments: object) -> E:
    """Return `convert(*arguments)`, waiting for any schema lookups. Raises the error of a failed lookup."""
    while True:
        try:
            return convert(*arguments)
        except SchemaPending as pending:
            lookup = pending.lookup
        # Shielded, because other callers wait for the same lookup.
        await asyncio.shield(asyncio.wrap_future(lookup))


class Format(ABC):
    """Converts the events of a topic to and from bytes and headers. Subclass it for a custom format."""

    id_header: str = ""
    """The header in which every event must carry a unique id, if the format requires one."""
    uses_registry: bool = False
    """Whether the format needs a server, such as a schema registry. Tests then use MessagePack instead."""
    _local: Format | None = None
    """The same format without its registry, if it knows its schema. Tests prefer it to MessagePack."""

    @abstractmethod
    def encode[E](self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return the value and the headers of `event`."""

    @abstractmethod
    def decode[E](self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode an event from its value and headers.

        Raises:
            InvalidArgument: the event is invalid. It becomes a dead letter.
            Unavailable: the event cannot be decoded right now. It is retried later.
        """

    def bind(self, codec: Codec[Any], name: str) -> Self:
        """Return the format to use for one topic, whose name on its broker is `name`.

        Raises `InvalidConfiguration` if the format does not support the type of `codec`.
        """
        return self

    def adapt(self, engine: EngineDescriptor) -> None:  # noqa: B027 - most formats need nothing
        """Follow the conventions of the topic's broker. A node calls this on the result of `bind`."""

    async def prepare(self) -> None:  # noqa: B027 - most formats need nothing
        """Fetch anything that `encode` needs, such as a schema.

        Raises `Unavailable` if that fails for now.
        """

    def id_of(self, record: Record) -> str:
        """Return the id that the publisher gave an event, or an empty string."""
        return ""


class TypedFormat(Format):
    """A format in which each event names its type."""

    _types: EventTypes
    """Set by `bind`."""

    @abstractmethod
    def type_of(self, value: bytes, headers: Headers) -> str:
        """Return the name of an event's type. Raises the same errors as `decode`."""


class MessagePack(Format):
    """The default format of an app's own topics."""

    def encode[E](self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return `event` as MessagePack."""
        return codec.encode(event), {}

    def decode[E](self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode an event from MessagePack."""
        return codec.decode(value)


class Json(Format):
    """Encodes events as JSON.

    Decoding ignores fields that the topic's type does not have, and the prefix of a schema registry.
    """

    content_type = "application/json"

    def bind(self, codec: Codec[Any], name: str) -> Self:
        """Raise `InvalidConfiguration` if the type has a dict whose keys JSON cannot hold."""
        _check_keys(Shape([codec.info]), type_name(codec.type), set())
        return self

    def encode[E](self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return `event` as JSON."""
        encoded = codec.encode_json(event)
        check_read_back(event, codec.decode_json(encoded, strict=False))
        return encoded, {_CONTENT_TYPE: self.content_type}

    def decode[E](self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode an event from JSON."""
        start = _PREFIX_BYTES.get(value[:1], 0)
        return codec.decode_json(value[start:], strict=False)


def _check_keys(shape: Shape, path: str, seen: set[Shape]) -> None:
    if shape in seen or not shape.is_checkable():
        return
    seen.add(shape)
    if shape.keys().is_checkable():
        shape.keys().check_kind(SCALARS, path, "the key of a JSON object")
    for field in shape.fields():
        _check_keys(Shape([field.type]), f"{path}.{field.name}", seen)
    _check_keys(shape.items(), path, seen)
    _check_keys(shape.values(), path, seen)


class Raw(Format):
    """Passes bytes through unchanged, for topics of type `bytes` or `bytes | None`."""

    def bind(self, codec: Codec[Any], name: str) -> Self:
        """Raise `InvalidConfiguration` unless the topic's type is `bytes` or `bytes | None`."""
        if codec.type not in (bytes, bytes | None):
            raise InvalidConfiguration(f"Raw() requires a topic of bytes, got {type_name(codec.type)}")
        return self

    def encode(self, codec: Codec[Any], event: Any) -> tuple[bytes, Headers]:
        """Return `event` unchanged."""
        return bytes(event), {}

    def decode(self, codec: Codec[Any], value: bytes, headers: Headers) -> Any:
        """Return `value` unchanged."""
        return value


class _Structured(msgspec.Struct):
    """A CloudEvent in the structured content mode."""

    specversion: str
    id: str = ""
    source: Any = ""
    type: str = ""
    data: msgspec.Raw = msgspec.Raw(b"null")
    data_base64: bytes | None = None


_read_structured = msgspec.json.Decoder(_Structured).decode
_HTTP_PREFIX = "ce-"
_WRITTEN_PREFIXES = (_HTTP_PREFIX, "ce_", "cloudEvents_", "cloudEvents:")
_PREFIXES = tuple(map(str.lower, _WRITTEN_PREFIXES))
_UNQUOTED = string.punctuation.replace('"', "").replace("%", "")


class CloudEvents(Json, TypedFormat):
    """CloudEvents 1.0 with JSON data. Writes the binary content mode, and also reads the structured mode.

    Each event gets an `id`. Source: the Kafka, AMQP and HTTP bindings at https://github.com/cloudevents/spec.

    Args:
        source: The `source` attribute of published events, such as `/shop`.
        type: The type of all events, such as `order.placed`. An event of another type becomes a dead letter.
            Or a mapping from types to the classes of the topic's union. An external topic then skips others.
        prefix: The prefix of the headers that are written: `ce-`, `ce_`, `cloudEvents_` or `cloudEvents:`.
            By default, that of the broker's binding. All four are read.
        source_in_id: Whether `Event.id` is the `source` attribute, a space and the `id` attribute. Without
            the source, the ids of two producers may be equal.
    """

    def __init__(
        self,
        source: str,
        type: TypeNames,  # noqa: A002
        *,
        prefix: str | None = None,
        source_in_id: bool = False,
    ) -> None:
        if not source or not type:
            raise InvalidConfiguration(
                "CloudEvents need a source and a type", hint='write CloudEvents("/shop", "order.placed")'
            )
        if prefix is not None and prefix not in _WRITTEN_PREFIXES:
            raise InvalidConfiguration(f"prefix must be one of {_WRITTEN_PREFIXES}, got {prefix!r}")
        self._prefix = prefix
        self._source_in_id = source_in_id
        self._source = source
        self._declared = type

    def bind(self, codec: Codec[Any], name: str) -> Self:
        """Return a copy, since topics on different brokers may share a format."""
        bound = copy.copy(super().bind(codec, name))
        bound._types = EventTypes(self._declared, codec)
        bound._name_headers(_HTTP_PREFIX)
        return bound

    def adapt(self, engine: EngineDescriptor) -> None:
        """Name the headers as the broker's protocol binding does."""
        self._name_headers(engine.cloudevents_prefix)

    def _name_headers(self, usual_prefix: str) -> None:
        prefix = self._prefix or usual_prefix
        self.id_header: str = f"{prefix}id"
        self._headers_by_type = {
            name: self._headers_for(prefix, name, is_like_http=prefix == usual_prefix == _HTTP_PREFIX)
            for name in self._types.codecs
        }

    def _headers_for(self, prefix: str, event_type: str, *, is_like_http: bool) -> Headers:
        attributes = {"specversion": "1.0", "source": self._source, "type": event_type}
        if is_like_http:
            attributes = {name: quote(text, _UNQUOTED) for name, text in attributes.items()}
            attributes["datacontenttype"] = self.content_type
        elif prefix == _HTTP_PREFIX:  # Our readers undo HTTP's percent-encoding under this prefix.
            attributes["type"] = event_type.replace("%", "%25")
        return {prefix + name: text for name, text in attributes.items()}

    def encode[E](self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return `event` as JSON, and the attributes as headers."""
        name = self._types.name_of(event)
        value, headers = super().encode(self._types.codec_of(name), event)
        return value, {**headers, **self._headers_by_type[name]}

    def decode[E](self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode the data of a CloudEvent in either content mode, after checking its type."""
        name, data = _type_and_data(value, headers)
        event: E = super().decode(self._types.codec_of(name), data, headers)
        return event

    def type_of(self, value: bytes, headers: Headers) -> str:
        """Return the CloudEvent's `type` attribute."""
        name, _ = _type_and_data(value, headers)
        return name

    def id_of(self, record: Record) -> str:
        """Return the CloudEvent's `id` attribute, after its source if that is asked for. Or return ""."""
        headers = dict(record.headers)
        id_ = _attribute(headers, "id")
        source = _attribute(headers, "source") if self._source_in_id else ""
        if not id_:
            try:
                whole = _read_structured(record.value)
            except UNREADABLE:
                return ""
            id_ = whole.id
            source = whole.source
        return f"{source} {id_}" if self._source_in_id and source and id_ else id_


def _type_and_data(value: bytes, headers: Headers) -> tuple[str, bytes]:
    if _attribute(headers, "specversion") is not None:
        return _attribute(headers, "type") or "", value
    try:
        whole = _read_structured(value)
    except UNREADABLE as error:
        raise InvalidArgument(f"the event is not a valid CloudEvent: {error}") from error
    return whole.type, bytes(whole.data) if whole.data_base64 is None else whole.data_base64


def _attribute(headers: Headers, name: str) -> str | None:
    """Return an attribute of a CloudEvent in the binary mode. Return None in the structured mode."""
    lower = {each.lower(): text for each, text in headers.items()}
    if lower.get(_CONTENT_TYPE, "").lower().startswith("application/cloudevents"):
        return None
    for prefix in _PREFIXES:
        if prefix + name in lower:
            text = lower[prefix + name]
            return unquote(text) if prefix == _HTTP_PREFIX and name in {"type", "source"} else text
    return None
