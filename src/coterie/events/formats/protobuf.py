"""The Protobuf format."""

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

lazy from confluent_kafka.schema_registry import SchemaRegistryClient
lazy from google.protobuf.descriptor import FileDescriptor
lazy from google.protobuf.descriptor_pb2 import DescriptorProto

from coterie._core.codec.values import Codec
from coterie.errors import InvalidArgument, InvalidConfiguration

from .base import Headers
from .registry import Reference, Schema, prefix_of, split_prefix
from .schemas import SchemaFormat, check_kind, converted, import_extra

_Indexes = tuple[int, ...]
"""Locates a message type in its `.proto` file: its position at each level of nesting."""

_BUILT_IN = ("google/protobuf/", "google/type/", "confluent/")
"""The path prefixes of the `.proto` files that are built into a registry."""
_SERIALIZED = "serialized"
"""The format in which a registry returns a compiled `.proto` file, in base64."""
_COMMENT_OR_STRING = re.compile(r"""//[^\n]*|/\*.*?\*/|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'""", re.DOTALL)


class Protobuf(SchemaFormat):
    """Protobuf in the wire format of a schema registry. Needs `coterie[protobuf]`.

    Messages are converted to and from the topic's type by the field names in the `.proto` file, with values
    as in Protobuf's JSON mapping.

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
        self._json = import_extra("google.protobuf.json_format", "protobuf")
        self._file = import_extra("google.protobuf.descriptor_pb2", "protobuf").FileDescriptorProto
        import_extra("confluent_kafka.schema_registry", "protobuf")
        self._register = register
        if isinstance(message, Mapping):
            self._messages = {_full_name(each): each for each in message}
            super().__init__(registry, {_full_name(each): cls for each, cls in message.items()}, subject)
        else:
            self._messages = {_full_name(message): message}
            super().__init__(registry, _full_name(message), subject)

    def encode[E](self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return the schema id and the message indexes, followed by the serialized message."""
        name = self._types.name_of(event)
        prefix = self._writer(name)
        try:
            message = self._json.Parse(self._types.codec_of(name).encode_json(event), self._messages[name]())
            return prefix + message.SerializeToString(), {}
        except Exception as error:  # The library's errors have no common base.
            raise InvalidArgument(f"the event does not match the message {name}: {error}") from error

    def decode[E](self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode an event from Protobuf, after checking its type."""
        name, body = self._split(value, headers)
        codec = self._types.codec_of(name)
        try:
            plain = self._json.MessageToDict(
                self._messages[name].FromString(body),
                always_print_fields_with_no_presence=True,
                preserving_proto_field_name=True,
            )
        except Exception as error:
            raise InvalidArgument(f"the event is not a valid {name}: {error}") from error
        return converted(codec, plain)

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
        if self._register:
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
