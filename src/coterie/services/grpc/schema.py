"""Builds the protobuf schema of an app's services, and converts between its messages and JSON.

The protobuf schema is derived from the JSON schemas, so that gRPC and OpenAPI cannot disagree.
"""

import base64
import math
import re
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import msgspec
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from coterie.errors import InvalidArgument, InvalidConfiguration, TooLarge

from ..http.keywords import COMPUTED
from ..http.openapi import MethodSchemas
from ..http.schemas import NULL, Schema
from ..spec import MethodSpec, ServiceSpec

_UNION: Schema = {"anyOf": []}


def field_number(name: str) -> int:
    """Hash a JSON field name to its protobuf field number. Changing the formula breaks every client.

    The number lies above protobuf's reserved range, and its tag takes at most four bytes.
    """
    return 20_000 + zlib.crc32(name.encode()) % (2**25 - 20_000)


class Rpc(NamedTuple):
    """A gRPC method, with converters from its protobuf request to JSON, and from JSON to its response."""

    method: MethodSpec
    arguments: Callable[[bytes, int], bytes]
    """Converts `(protobuf request, max_bytes)` to JSON. Raises `InvalidArgument` or `TooLarge`."""
    response: Callable[[bytes], bytes]


def _same(value: object) -> object:
    return value


class _Type(NamedTuple):
    """A protobuf type, with functions that convert its values to JSON (`read`) and back (`write`)."""

    name: str
    code: Field.Type.ValueType
    read: Callable[[Any], Any] = _same
    write: Callable[[Any], Any] = _same
    zero: object = ...
    """The value of a required field that a message omits, or `...` if omitting the field is an error."""


def _finite(number: float) -> float:
    if not math.isfinite(number):
        raise ValueError(f"{number} is not a finite number")
    return number


_SCALARS = {
    "boolean": _Type("Bool", Field.TYPE_BOOL, zero=False),
    "integer": _Type("Int64", Field.TYPE_INT64, zero=0),
    "number": _Type("Double", Field.TYPE_DOUBLE, _finite, zero=0.0),
    "string": _Type("String", Field.TYPE_STRING, zero=""),
    "base64": _Type("Bytes", Field.TYPE_BYTES, _same, base64.b64decode, ""),
}
_JSON = _Type(
    "Json",
    Field.TYPE_STRING,
    msgspec.json.Decoder(msgspec.Raw).decode,
    lambda value: msgspec.json.encode(value).decode(),
)
"""A string that holds JSON, used for the types that protobuf cannot describe."""


class ProtoSchema:
    """An app's protobuf schema. Raises `InvalidConfiguration` if two names or field numbers collide."""

    def __init__(self, app: str, services: Iterable[ServiceSpec]) -> None:
        package = _identifier(app)
        services = list(services)
        self.file: FileDescriptorProto = FileDescriptorProto(
            name=f"{package}.proto", package=package, syntax="proto3"
        )
        self.rpcs: dict[str, Rpc] = {}
        """The gRPC methods by path, such as `/shop.Shop/Buy`."""
        self.comments: dict[str, str] = {}
        """The .proto file's comments, keyed by `Service`, `Service.Method`, `Message` or `Message.field`."""
        methods = [each for service in services for each in service.methods.values()]
        self._schemas = MethodSchemas(methods, for_protobuf=True)
        self._types: dict[object, _Type] = {}
        self._classes: dict[str, type[Message]] = {}
        self._bytes_left = 0
        """The current request's remaining size budget, which bounds the JSON added for omitted fields."""
        for service in services:
            self._add_service(service)
        self.pool: descriptor_pool.DescriptorPool = descriptor_pool.DescriptorPool()
        try:
            messages = self.pool.AddSerializedFile(self.file.SerializeToString()).message_types_by_name
        except TypeError as error:
            problem = str(error).partition("pool: ")[2] or error
            raise InvalidConfiguration(
                f"two names in {app} map to the same protobuf name: {problem}", hint="rename one of them"
            ) from error
        self._classes.update({name: message_factory.GetMessageClass(each) for name, each in messages.items()})

    def _add_service(self, service: ServiceSpec) -> None:
        described = self.file.service.add(name=_camel(service.name))
        self.comments[described.name] = service.doc
        for method in service.methods.values():
            rpc = described.method.add(name=_camel(method.name), server_streaming=method.streaming)
            stem = described.name + rpc.name
            result = self._schemas.of_result(method.returns)
            request = self._message(f"{stem}Request", self._schemas.arguments(method), source=method)
            fields = {} if result == NULL else _holding(result)
            response = self._message(f"{stem}Response", fields, source=(method, "result"))
            rpc.input_type = self._full_name(request)
            rpc.output_type = self._full_name(response)
            self.comments[f"{described.name}.{rpc.name}"] = method.doc
            self.rpcs[f"/{self.file.package}.{described.name}/{rpc.name}"] = self._rpc(
                method, request, response
            )

    def _rpc(self, method: MethodSpec, request: _Type, response: _Type) -> Rpc:
        def arguments(data: bytes, max_bytes: int) -> bytes:
            self._bytes_left = max_bytes
            try:
                return msgspec.json.encode(request.read(self._classes[request.name].FromString(data)))
            except DecodeError:
                raise InvalidArgument(f"the request is not a valid {request.name}") from None
            except TooLarge:
                raise
            except (ValueError, RecursionError) as error:
                raise InvalidArgument(f"{method.target}: {error}") from None

        def respond(result: bytes) -> bytes:
            message: Message = response.write({"value": msgspec.json.decode(result)})
            return message.SerializeToString()

        return Rpc(method, arguments, respond)

    def _message(self, name: str, schema: Schema, *, source: object) -> _Type:
        """Return the protobuf message type for a JSON object schema.

        Types are cached by `source` rather than by name, so that a collision of names is detected later.
        """
        if source in self._types:
            return self._types[source]
        by_number: dict[int, tuple[str, _Type]] = {}
        by_name: dict[str, tuple[str, _Type]] = {}
        absent: dict[str, object] = {}
        computed = _computed_numbers(schema)

        def read(message: Message) -> dict[str, object]:
            unknown = UnknownFieldSet(message)
            if len(unknown):  # The method might store its argument, and silently lose the unknown field.
                raise ValueError(
                    f"field number {unknown[0].field_number} of {name} is unknown to this server, "
                    "or has another type"
                )
            self._bytes_left -= least_bytes
            if self._bytes_left < 0:
                raise TooLarge("as JSON, the request would be larger than max_body_bytes")
            found = absent.copy()
            given = (each for each in message.ListFields() if each[0].number not in computed)
            for field, value in given:
                json_name, kind = by_number[field.number]
                try:
                    found[json_name] = kind.read(value)
                except TooLarge:
                    raise
                except ValueError as error:
                    raise ValueError(f"{json_name}: {error}") from None
            return found

        def write(value: Mapping[str, object]) -> Message:
            given = ((by_name[each], item) for each, item in value.items() if each in by_name)
            return self._classes[name](
                **{to: kind.write(item) for (to, kind), item in given if item is not None}
            )

        # The message is registered before its fields, since it may contain itself.
        made = self._types[source] = _Type(name, Field.TYPE_MESSAGE, read, write)
        message = self.file.message_type.add(name=name)
        self.comments[name] = schema.get("description", "")
        for json_name, described in schema.get("properties", {}).items():
            number = field_number(json_name)
            if number in by_number:
                raise InvalidConfiguration(
                    f"the fields {by_number[number][0]!r} and {json_name!r} of {name} would have the same "
                    "number in protobuf",
                    hint="rename the newer one; a field's number is a hash of its name",
                )
            field = message.field.add(name=_identifier(json_name), number=number, label=Field.LABEL_OPTIONAL)
            required = json_name in schema.get("required", ())
            kind = self._field(message, field, described, required=required)
            by_number[number] = (json_name, kind)
            by_name[json_name] = (field.name, kind)
            if required and kind.zero is not ...:
                absent[json_name] = kind.zero
        least_bytes = 2 + sum(len(each) + 4 for each in absent)
        return made

    def _field(self, message: DescriptorProto, field: Field, schema: Schema, *, required: bool) -> _Type:
        """Set a protobuf field's type and label from its JSON schema, and return the value's converters."""
        plain, nullable = self._without_null(schema)
        items = _items(plain)
        # protobuf does not tell an empty list from none. Where that matters, a message wraps the list.
        if items is None or nullable or not (required or schema.get("default") in ([], {})):
            kind = self._single(plain)
            if nullable or not required:  # Otherwise 0 would be taken for None, or for the default.
                field.proto3_optional = True
                field.oneof_index = len(message.oneof_decl)
                message.oneof_decl.add(name=f"_{field.name}")
            whole = kind._replace(zero=None) if nullable else kind
        elif plain["type"] == "array":
            field.label = Field.LABEL_REPEATED
            kind = self._single(items)
            whole = _list_of(kind)
        else:
            field.label = Field.LABEL_REPEATED
            value = self._single(items)
            entry = message.nested_type.add(name=f"{_camel(field.name)}Entry", options={"map_entry": True})
            entry.field.add(name="key", number=1, type=Field.TYPE_STRING, label=Field.LABEL_OPTIONAL)
            self._assign(entry.field.add(name="value", number=2, label=Field.LABEL_OPTIONAL), value)
            kind = _Type(f"{message.name}.{entry.name}", Field.TYPE_MESSAGE)
            whole = _map_of(value)
        self._assign(field, kind)
        self.comments[f"{message.name}.{field.name}"] = _field_comment(plain, whole)
        return whole

    def _assign(self, field: Field, kind: _Type) -> None:
        field.type = kind.code
        if kind.code == Field.TYPE_MESSAGE:
            field.type_name = self._full_name(kind)

    def _single(self, schema: Schema) -> _Type:
        """Return a non-repeated type for `schema`, wrapping lists, maps and optionals in messages."""
        plain, nullable = self._without_null(schema)
        if nullable:
            inner = self._single(plain)
            return inner if inner is _JSON else self._wrapper("Optional", inner, schema)
        items = _items(plain)
        if items is not None:
            return self._wrapper(
                "ListOf" if plain["type"] == "array" else "MapOf", self._single(items), plain
            )
        if "properties" in plain and not plain.get("additionalProperties") and "$ref" in plain:
            return self._message(_camel(plain["$ref"].rpartition("/")[2]), plain, source=plain["$ref"])
        return _scalar(plain)

    def _wrapper(self, prefix: str, inner: _Type, schema: Schema) -> _Type:
        name = prefix + inner.name
        kind = self._message(name, _holding({**schema, "default": None}), source=(name, inner.code))
        self.comments[f"{name}.value"] = ""  # All kinds of strings share it.
        return kind._replace(
            read=lambda message: kind.read(message)["value"], write=lambda value: kind.write({"value": value})
        )

    def _without_null(self, schema: Schema) -> tuple[Schema, bool]:
        """Return `schema` with null removed and `$ref` resolved, and whether the schema allowed null."""
        options = schema.get("anyOf", [schema])
        others = [each for each in options if each != NULL]
        plain = others[0] if len(others) == 1 else {"anyOf": others}
        nullable = len(others) < len(options)
        if "$ref" in plain:
            named = self._schemas.components[str(plain["$ref"]).rpartition("/")[2]]
            is_record = "properties" in named or "enum" in named  # An alias of a list may hold itself.
            return ({**named, "$ref": plain["$ref"]} if is_record else _UNION), nullable
        choices = plain.get("enum", ())
        if None in choices:
            return {"enum": [each for each in choices if each is not None]}, True
        is_any = not plain.keys() & {"type", "enum", "const", "anyOf", "oneOf"}
        return (_UNION, True) if is_any else (plain, nullable)

    def _full_name(self, kind: _Type) -> str:
        return f".{self.file.package}.{kind.name}"


def _computed_numbers(schema: Schema) -> set[int]:
    """Return the numbers of the fields that a request ignores, so that a client can pass on a result."""
    return {field_number(name) for name, each in schema.get("properties", {}).items() if COMPUTED in each}


def _holding(schema: Schema) -> Schema:
    return {"properties": {"value": schema}, "required": ["value"]}


def _items(schema: Schema) -> Schema | None:
    """Return the schema of the items of a list or the values of a dict; None for anything else."""
    if schema.get("type") == "array" and "prefixItems" not in schema:
        items = schema.get("items", {})
    elif schema.get("type") == "object" and "properties" not in schema:
        items = schema.get("additionalProperties")
    else:
        return None
    return items if isinstance(items, dict) else None


def _scalar(schema: Schema) -> _Type:
    choices = schema.get("enum", [schema["const"]] if "const" in schema else None)
    if choices:
        kinds = {{str: "string", int: "integer"}.get(type(each), "") for each in choices}
        kind = _SCALARS.get(kinds.pop(), _JSON) if len(kinds) == 1 else _JSON
        if len(choices) == 1 and kind is not _JSON:
            return kind._replace(zero=choices[0])
        return kind
    return _SCALARS.get(str(schema.get("contentEncoding") or schema.get("type")), _JSON)


def _list_of(item: _Type) -> _Type:
    return item._replace(
        read=lambda items: [item.read(each) for each in items],
        write=lambda items: [item.write(each) for each in items],
        zero=(),
    )


def _map_of(value: _Type) -> _Type:
    return value._replace(
        read=lambda values: {key: value.read(each) for key, each in values.items()},
        write=lambda values: {key: value.write(each) for key, each in values.items()},
        zero={},
    )


def _field_comment(schema: Schema, kind: _Type) -> str:
    """Return a field's comment for the .proto file: its allowed values or its string format."""
    if kind.name == _JSON.name:
        return "As JSON."
    if "enum" in schema:
        return f"One of: {', '.join(map(str, schema['enum']))}."
    return f"Format: {schema['format']}." if "format" in schema else ""


def _identifier(name: str) -> str:
    spelled = "".join(each if each.isascii() else f"u{ord(each):04x}" for each in name)
    return re.sub(r"^(?=\d)|\W", "_", spelled)


def _camel(name: str) -> str:
    return _identifier("".join(part[:1].upper() + part[1:] for part in _identifier(name).split("_")) or "_")
