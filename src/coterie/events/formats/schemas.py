"""The Avro and Protobuf formats, whose schemas are stored in a schema registry."""

from __future__ import annotations

import copy
import importlib
import json
from abc import abstractmethod
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from io import BytesIO
from types import ModuleType
from typing import TYPE_CHECKING, Any, Self, TypeVar

import msgspec

from coterie._core.codec.defaults import with_explicit_defaults
from coterie._core.codec.descriptions import decodable
from coterie._core.codec.values import Codec, encode_hook, received_hook, type_name
from coterie.errors import InvalidArgument, InvalidConfiguration

from .base import Format, Headers, when_ready
from .registry import Registry, prefix_of, split_prefix, versions_path

if TYPE_CHECKING:
    from google.protobuf.descriptor import FileDescriptor
    from google.protobuf.descriptor_pb2 import DescriptorProto

__all__ = ["Avro", "Protobuf"]

E = TypeVar("E")

_AVRO_TYPES = (bytes, bytearray, date, datetime, Decimal, time)
"""The types that fastavro converts by itself, according to the schema's logical types."""
_FIRST_MESSAGE = b"\x02\x00"
"""The message indexes of the first message in a `.proto` file. Most writers shorten them to one zero byte."""
_BUILT_IN = ("google/protobuf/", "google/type/", "confluent/")
"""The path prefixes of the `.proto` files that are built into a registry."""


class _SchemaFormat(Format):
    """A format that writes events with one schema version of a registry subject."""

    def __init__(self, registry: str, subject: str) -> None:
        self._registry = Registry(registry)
        self.subject: str = subject

    def bind(self, codec: Codec[Any], name: str) -> Self:
        """Return a copy whose subject is named after the topic, unless a subject was given."""
        bound = copy.copy(self)
        bound.subject = self.subject or f"{name}-value"
        return bound

    async def prepare(self) -> None:
        """Fetch the writer schema from the registry."""
        await when_ready(self._writer)

    def _writer(self) -> Any:
        return self._registry.cached(versions_path(self.subject), self._load_writer)

    @abstractmethod
    def _load_writer(self, versions: str) -> object:
        """Fetch the schema data that `encode` needs. `versions` is the path of the subject's versions."""


class Avro(_SchemaFormat):
    """Avro in the wire format of a schema registry. Needs `coterie[avro]`.

    Each event is read with the schema that it was written with, and converted to the topic's type by field
    name. Events are written with `schema`, which is registered under `subject`. Without `schema`, they are
    written with the subject's latest version as of the process's first lookup.

    Args:
        registry: a URL such as `https://user:password@registry:8081`.
        subject: by default the name of the topic on its broker, followed by `-value`.
        schema: an Avro schema, as a JSON string or already parsed.
    """

    def __init__(self, registry: str, *, subject: str = "", schema: str | Mapping[str, object] = "") -> None:
        super().__init__(registry, subject)
        self._avro = _import_extra("fastavro", "avro")
        self._schema = schema if isinstance(schema, str) else json.dumps(dict(schema))
        if schema:
            try:
                self._parse({"schema": self._schema}, {})
            except InvalidArgument as error:
                raise InvalidConfiguration(error.message) from error

    def encode(self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return the id of the schema, followed by `event` in Avro."""
        prefix, schema = self._writer()
        out = BytesIO()
        plain = msgspec.to_builtins(
            with_explicit_defaults(event), builtin_types=_AVRO_TYPES, str_keys=True, enc_hook=encode_hook
        )
        try:
            self._avro.validate(plain, schema)  # The writer would truncate a float to an int.
            self._avro.schemaless_writer(out, schema, plain, strict_allow_default=True)
        except Exception as error:  # fastavro raises errors of many kinds.
            raise InvalidArgument(f"the event does not match the schema {self.subject!r}: {error}") from error
        return prefix + out.getvalue(), {}

    def decode(self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode an event with the Avro schema that it was written with."""
        path, body = split_prefix(value, headers)
        schema = self._registry.cached(path, lambda path: self._parse(self._registry.request(path), {}))
        try:
            plain = self._avro.schemaless_reader(BytesIO(body), schema)
        except Exception as error:
            raise InvalidArgument(f"it is not valid Avro for {path}: {error!r}") from error
        return _converted(codec, plain)

    def _load_writer(self, versions: str) -> tuple[bytes, object]:
        own = {"schema": self._schema}
        if self._schema:
            found = self._registry.request(versions, own) | own
        else:
            found = self._registry.request(f"{versions}/latest")
        return prefix_of(found["id"]), self._parse(found, {})

    def _parse(self, found: Mapping[str, Any], named: dict[str, object]) -> object:
        """Parse a schema from the registry, adding its types and those of its references to `named`."""
        _check_kind(found, "AVRO")
        for each in found.get("references") or ():
            if each["name"] not in named:
                self._parse(
                    self._registry.request(f"{versions_path(each['subject'])}/{each['version']}"), named
                )
        try:
            return self._avro.parse_schema(json.loads(found["schema"]), named)
        except Exception as error:
            raise InvalidArgument(f"the Avro schema is invalid: {error!r}") from error


class Protobuf(_SchemaFormat):
    """Protobuf in the wire format of a schema registry. Needs `coterie[protobuf]`.

    Messages are converted to and from the topic's type by the field names in the `.proto` file, with values
    as in Protobuf's JSON mapping. An event of any other message type is invalid.

    Args:
        registry: a URL such as `https://user:password@registry:8081`.
        message: the message class that `protoc` has generated.
        subject: by default the name of the topic on its broker, followed by `-value`.
        register: whether to register the `.proto` file of `message` and the files that it imports.
            Otherwise, published events refer to the subject's latest version as of the process's first
            lookup.
    """

    def __init__(
        self, registry: str, message: type[Any], *, subject: str = "", register: bool = False
    ) -> None:
        super().__init__(registry, subject)
        self._json = _import_extra("google.protobuf.json_format", "protobuf")
        self._file = _import_extra("google.protobuf.descriptor_pb2", "protobuf").FileDescriptorProto
        if not hasattr(message, "DESCRIPTOR"):
            raise InvalidConfiguration(f"Protobuf needs a class that protoc has generated, not {message!r}")
        self._message = message
        self._name: str = message.DESCRIPTOR.full_name
        self._register = register

    def encode(self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return the schema id and the message indexes, followed by the serialized message."""
        prefix = self._writer()
        try:
            message = self._json.Parse(codec.encode_json(event), self._message())
            return prefix + message.SerializeToString(), {}
        except Exception as error:  # The library's errors have no common base.
            raise InvalidArgument(f"the event does not match the message {self._name}: {error}") from error

    def decode(self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode an event from Protobuf, after checking that it has the expected message type."""
        path, body = split_prefix(value, headers)
        _, indexes = self._registry.cached(path, self._locate)
        if indexes == b"\0" and body.startswith(_FIRST_MESSAGE):
            indexes = _FIRST_MESSAGE
        if not body.startswith(indexes):
            raise InvalidArgument(f"it is another message of {path} than {self._name}")
        try:
            plain = self._json.MessageToDict(
                self._message.FromString(body[len(indexes) :]),
                always_print_fields_with_no_presence=True,
                preserving_proto_field_name=True,
            )
        except Exception as error:
            raise InvalidArgument(f"it is not a valid {self._name}: {error}") from error
        return _converted(codec, plain)

    def _load_writer(self, versions: str) -> bytes:
        if self._register:
            found = self._register_file(self._message.DESCRIPTOR.file, versions)
            return prefix_of(found["id"]) + self._locate(f"schemas/ids/{found['id']}")[1]
        found, indexes = self._locate(f"{versions}/latest")
        return prefix_of(found["id"]) + indexes

    def _register_file(self, file: FileDescriptor, versions: str) -> dict[str, Any]:
        """Register a `.proto` file after the files that it imports. Return its `id` and `version`."""
        references = []
        for imported in file.dependencies:
            if not imported.name.startswith(_BUILT_IN):
                version = self._register_file(imported, versions_path(imported.name))["version"]
                references.append({"name": imported.name, "subject": imported.name, "version": version})
        text = b64encode(file.serialized_pb).decode()
        schema = {"schemaType": "PROTOBUF", "schema": text, "references": references}
        self._registry.request(versions, schema)
        return self._registry.request(versions.removesuffix("/versions"), schema)

    def _locate(self, path: str) -> tuple[dict[str, Any], bytes]:
        """Fetch a schema from the registry. Return it with the encoded indexes of our message type."""
        found = self._registry.request(f"{path}?format=serialized")
        _check_kind(found, "PROTOBUF")
        try:
            file = self._file.FromString(b64decode(found["schema"], validate=True))
        # This registry only returns source code. Assume the message order of our own file.
        except ValueError:
            file = self._file.FromString(self._message.DESCRIPTOR.file.serialized_pb)
        for name, indexes in _messages(file.message_type, file.package, ()):
            if name == self._name:
                if indexes == (0,):
                    return found, b"\0"
                return found, b"".join(map(_zigzag, (len(indexes), *indexes)))
        raise InvalidArgument(f"the schema {path} has no message {self._name}")


def _messages(
    types: Iterable[DescriptorProto], scope: str, above: tuple[int, ...]
) -> Iterator[tuple[str, tuple[int, ...]]]:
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


def _check_kind(found: Mapping[str, object], expected: str) -> None:
    kind = found.get("schemaType") or "AVRO"
    if kind != expected:
        raise InvalidArgument(f"the schema in the registry is {kind}, not {expected}")


def _converted(codec: Codec[E], plain: object) -> E:
    try:
        # Not strict, because Protobuf's JSON mapping represents 64-bit integers as strings.
        event: E = msgspec.convert(
            plain, decodable(codec.type), strict=False, str_keys=True, dec_hook=received_hook
        )
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"not a valid {type_name(codec.type)}: {error}") from error
    return event


def _import_extra(module: str, extra: str) -> ModuleType:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise InvalidConfiguration(
            f"{module} is not installed", hint=f"pip install 'coterie[{extra}]'"
        ) from error
