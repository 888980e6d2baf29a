"""The Protobuf format."""

import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from typing import Any, NamedTuple

import msgspec
lazy from confluent_kafka.schema_registry import SchemaRegistryClient
lazy from google.protobuf.descriptor import FileDescriptor
lazy from google.protobuf.descriptor_pb2 import DescriptorProto

from coterie._core.codec.descriptions import is_model
from coterie._core.codec.hooks import encode_hook, type_name
from coterie._core.codec.values import Codec
from coterie.errors import InvalidArgument, InvalidConfiguration

from .base import Headers
from .protobuf_fields import Convert, check_message, message_reader, message_writer
from .registry import LocalRegistry, Reference, Schema, prefix_of, split_prefix
from .round_trips import check_read_back
from .schemas import SchemaFormat, check_kind, converter, import_extra
from .shapes import Shape

_Indexes = tuple[int, ...]
"""Locates a message type in its `.proto` file: its position at each level of nesting."""

_BUILT_IN = ("google/protobuf/", "google/type/", "confluent/")
"""The path prefixes of the `.proto` files that are built into a registry."""
_SERIALIZED = "serialized"
"""The format in which a registry returns a compiled `.proto` file, in base64."""
_COMMENT_OR_STRING = re.compile(r"""//[^\n]*|/\*.*?\*/|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'""", re.DOTALL)
_NATIVE = (bytes, bytearray, datetime, timedelta)


class _Conversions(NamedTuple):
    """The functions for one message and its type."""

    to_message: Convert
    to_plain: Convert
    to_event: Callable[[object], Any]


class Protobuf(SchemaFormat):
    """Protobuf in the wire format of a schema registry. Needs `coterie[protobuf]`.

    Messages are converted to and from the topic's type by the field names in the `.proto` file, with values
    as in Protobuf's JSON mapping. An unset field is None if its type allows that. An enum may also be an
    `IntEnum`, and a `Duration` a `timedelta`.

    Args:
        registry: A URL such as `https://user:password@registry:8081`. Or your own `SchemaRegistryClient` of
            confluent-kafka, with a `timeout`, for OAuth or client certificates.
        message: The message class that `protoc` has generated. Another message becomes a dead letter. Or a
            mapping from such classes to those of the topic's union. An external topic then skips others.
        subject: By default the name of the topic on its broker, followed by `-value`. If each type has its
            own subject, write `{type}` for its full name, as in `orders-{type}`.
        register: Whether to register the `.proto` file of `message` and the files that it imports.
            Otherwise, published events refer to the subject's latest version as of the process's first
            lookup.
    """

    def __init__(
        self,
        registry: str | SchemaRegistryClient,
        message: type[Any] | Mapping[type[Any], type],
        *,
        subject: str = "",
        register: bool = False,
    ) -> None:
        self._file = import_extra("google.protobuf.descriptor_pb2", "protobuf").FileDescriptorProto
        import_extra("confluent_kafka.schema_registry", "protobuf")
        self._register = register
        if isinstance(message, Mapping):
            self._messages = {_full_name(each): each for each in message}
            super().__init__(registry, {_full_name(each): cls for each, cls in message.items()}, subject)
        else:
            self._messages = {_full_name(message): message}
            super().__init__(registry, _full_name(message), subject)

    def _match_types(self) -> None:
        self._conversions: dict[str, _Conversions] = {}
        for name, codec in self._types.codecs.items():
            shape = Shape([codec.info])
            message = self._messages[name].DESCRIPTOR
            check_message(shape, message, type_name(codec.type), set())
            self._conversions[name] = _Conversions(
                message_writer(message, {}), message_reader(shape, message, {}), converter(codec)
            )

    def _knows_schema(self) -> bool:
        return True

    def encode[E](self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return the schema id and the message indexes, followed by the serialized message."""
        name = self._types.name_of(event)
        prefix = self._writer(name)
        whole = self._types.with_defaults(name, event)
        try:
            plain = msgspec.to_builtins(whole, builtin_types=_NATIVE, enc_hook=_plain_part)
            body = self._conversions[name].to_message(plain).SerializeToString()
        except Exception as error:  # The library's errors have no common base.
            raise InvalidArgument(f"the event does not match the message {name}: {error}") from error
        check_read_back(event, self._read(name, body))
        return prefix + body, {}

    def decode[E](self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode an event from Protobuf, after checking its type."""
        name, body = self._split(value, headers)
        self._types.codec_of(name)
        event: E = self._read(name, body)
        return event

    def _read(self, name: str, body: bytes) -> Any:
        conversions = self._conversions[name]
        try:
            plain = conversions.to_plain(self._messages[name].FromString(body))
        except Exception as error:
            raise InvalidArgument(f"the event is not a valid {name}: {error}") from error
        return conversions.to_event(plain)

    def type_of(self, value: bytes, headers: Headers) -> str:
        """Return the full name of the event's message type."""
        name, _ = self._split(value, headers)
        return name

    def _split(self, value: bytes, headers: Headers) -> tuple[str, bytes]:
        """Return the name of an event's message type, and the serialized message."""
        id_, body = split_prefix(value, headers)
        names = self._registry.cached(id_, lambda: self._names_in(self._registry.schema(id_, _SERIALIZED)))
        for indexes, name in names.items():
            if body.startswith(indexes):
                return name, body[len(indexes) :]
        raise InvalidArgument(f"the event names a message that the schema {id_} does not have")

    def _load_writer(self, name: str, subject: str) -> bytes:
        if self._register or isinstance(self._registry, LocalRegistry):
            id_, _ = self._register_file(self._messages[name].DESCRIPTOR.file, subject)
            found = self._registry.schema(id_, _SERIALIZED)
        else:
            id_, found = self._registry.version(subject, "latest", _SERIALIZED)
        for indexes, each in self._names_in(found).items():
            if each == name:
                return prefix_of(id_) + indexes
        raise self._lacks_type(name)

    def _register_file(self, file: FileDescriptor, subject: str) -> tuple[int, int]:
        """Register a `.proto` file after the files that it imports. Return its id and its version."""
        references = []
        for imported in file.dependencies:
            if not imported.name.startswith(_BUILT_IN):
                _, version = self._register_file(imported, imported.name)
                references.append(Reference(imported.name, imported.name, version))
        schema = Schema(b64encode(file.serialized_pb).decode(), "PROTOBUF", references)
        id_ = self._registry.register(subject, schema)
        return id_, self._registry.version_of(subject, schema)

    def _names_in(self, found: Schema) -> dict[bytes, str]:
        """Return the full names of a schema's message types, by their encoded indexes."""
        check_kind(found, "PROTOBUF")
        try:
            file = self._file.FromString(b64decode(found.text, validate=True))
        except ValueError:  # This registry only returns source code.
            file = self._outline(found.text)
        names = {}
        for name, indexes in _messages(file.message_type, file.package, ()):
            if indexes == (0,):  # Most writers use this short form.
                names[b"\0"] = name
            names[b"".join(map(_zigzag, (len(indexes), *indexes)))] = name
        return names

    def _outline(self, source: str) -> Any:
        """Return a `FileDescriptorProto` with only the package and the message names of a `.proto` file."""
        source = _COMMENT_OR_STRING.sub(" ", source)
        package = re.search(r"\bpackage\s+([\w.]+)\s*;", source)
        file = self._file(package=package[1] if package else "")
        scopes = [file.message_type]
        for token in re.finditer(r"\bmessage\s+(\w+)\s*\{|[{}]", source):
            if token[1]:
                scopes.append(scopes[-1].add(name=token[1]).nested_type)
            elif token[0] == "{":
                scopes.append(scopes[-1])
            else:
                scopes.pop()
        return file


def _plain_part(value: Any) -> object:
    """Convert a value that msgspec does not know. A model's computed fields are written too."""
    return value.model_dump(by_alias=True) if is_model(type(value)) else encode_hook(value)


def _full_name(message: type[Any]) -> str:
    if not hasattr(message, "DESCRIPTOR"):
        raise InvalidConfiguration(f"Protobuf requires a class that protoc generated, got {message!r}")
    return str(message.DESCRIPTOR.full_name)


def _messages(
    types: Iterable[DescriptorProto], scope: str, above: _Indexes
) -> Iterator[tuple[str, _Indexes]]:
    """Yield the full name and the indexes of each message type, including nested ones."""
    for index, each in enumerate(types):
        name = f"{scope}.{each.name}".removeprefix(".")
        yield name, (*above, index)
        yield from _messages(each.nested_type, name, (*above, index))


def _zigzag(number: int) -> bytes:
    """Encode a non-negative integer as a zigzag varint."""
    rest = 2 * number
    digits = []
    while rest > 0x7F:
        digits.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*digits, rest])
