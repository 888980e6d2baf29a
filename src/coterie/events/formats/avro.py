"""The Avro format. Source: https://avro.apache.org/docs/1.12.0/specification/."""

import json
from collections.abc import Mapping
from contextlib import suppress
from io import BytesIO
from typing import Any

import msgspec
lazy from confluent_kafka.schema_registry import SchemaRegistryClient

from coterie._core.codec.hooks import encode_hook, type_name
from coterie._core.codec.values import Codec
from coterie.errors import InvalidArgument, InvalidConfiguration

from .avro_fields import NATIVE, Branches, Convert, check_schema, reader, writer
from .base import Headers
from .event_types import TypeNames
from .registry import Schema, prefix_of, split_prefix
from .round_trips import check_read_back
from .schemas import SchemaFormat, check_kind, converter, import_extra
from .shapes import Shape


class _Schema:
    """A parsed schema, with its conversions for each type.

    `wrapper` is a record whose only field, `event`, has the schema. It is encoded alike, and can carry
    references.
    """

    def __init__(self, wrapper: dict[str, Any]) -> None:
        self.wrapper = wrapper
        parsed = wrapper["fields"][0]["type"]
        self.is_union = isinstance(parsed, list)
        self._branches = parsed if self.is_union else [parsed]
        self.names = [_name_of(each) for each in self._branches]
        """The full name of the type or, for a union, of each branch."""
        self._readers: dict[tuple[Codec[Any], str], Convert] = {}
        self._writers: dict[tuple[Codec[Any], str], tuple[object, Convert | None]] = {}

    def branches(self, name: str) -> Branches:
        """Return the branch of this name, or all branches if there is none."""
        chosen = [each for each in self._branches if _name_of(each) == name]
        return Branches(chosen or self._branches, self.wrapper["__named_schemas"])

    def reader(self, codec: Codec[Any], name: str) -> Convert:
        """Return the function that turns what fastavro has read into an event."""
        found = self._readers.get((codec, name))
        if found is None:
            prepare = reader(Shape([codec.info]), self.branches(name))
            convert = converter(codec)
            found = convert if prepare is None else lambda plain: convert(prepare(plain))
            self._readers[codec, name] = found
        return found

    def writer(self, codec: Codec[Any], name: str) -> tuple[object, Convert | None]:
        """Return the wrapper that writes the type `name`, and the function that prepares its plain data.

        In a union, the wrapper writes the index of the branch from the default of a field before `event`.
        """
        found = self._writers.get((codec, name))
        if found is None:
            wrapper = self.wrapper
            if name and self.is_union:
                index = self.names.index(name)
                branch = {"name": "branch", "type": "long", "default": index}
                wrapper = wrapper | {"fields": [branch, {"name": "event", "type": self._branches[index]}]}
            found = wrapper, writer(Shape([codec.info]), self.branches(name))
            self._writers[codec, name] = found
        return found


class Avro(SchemaFormat):
    """Avro in the wire format of a schema registry. Needs `coterie[avro]`.

    Each event is read with the schema that it was written with, and converted to the topic's type by field
    name. Events are written with `schema`, which is registered under `subject`. Without `schema`, they are
    written with the subject's latest version as of the process's first lookup.

    Args:
        registry: A URL such as `https://user:password@registry:8081`. Or your own `SchemaRegistryClient` of
            confluent-kafka, with a `timeout`, for OAuth or client certificates.
        type: The full name of the record, such as `com.acme.Placed`. Another record becomes a dead letter.
            Or a mapping from names to the classes of the topic's union. An external topic then skips others.
            The default is the name in `schema`. Without either, any record whose fields fit is accepted.
        subject: By default the name of the topic on its broker, followed by `-value`. If each type has its
            own subject, write `{type}` for its name, as in `orders-{type}`.
        schema: An Avro schema, as a JSON string or already parsed. It is also the reader's schema for an
            event that does not fit the topic's type, so its defaults and aliases apply.
    """

    def __init__(
        self,
        registry: str | SchemaRegistryClient,
        type: TypeNames = "",  # noqa: A002
        *,
        subject: str = "",
        schema: str | Mapping[str, object] = "",
    ) -> None:
        self._avro = import_extra("fastavro", "avro")
        import_extra("confluent_kafka.schema_registry", "avro")
        self._schema = schema if isinstance(schema, str) else json.dumps(dict(schema))
        super().__init__(registry, type, subject)
        self._own: _Schema | None = None
        if schema:
            try:
                self._own = self._parse(Schema(self._schema), {})
            except InvalidArgument as error:
                raise InvalidConfiguration(error.message) from error
            if not type and not self._own.is_union:
                self._declared = self._own.names[0]

    def _match_types(self) -> None:
        for name, codec in self._types.codecs.items():
            if self._own is not None and (not name or name in self._own.names):
                check_schema(Shape([codec.info]), self._own.branches(name), type_name(codec.type), set())

    def _knows_schema(self) -> bool:
        return self._own is not None

    def encode[E](self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return the id of the schema, followed by `event` in Avro."""
        name = self._types.name_of(event)
        prefix, schema = self._writer(name)
        codec = self._types.codec_of(name)
        wrapper, prepare = schema.writer(codec, name)
        whole = self._types.with_defaults(name, event)
        plain = msgspec.to_builtins(whole, builtin_types=NATIVE, str_keys=True, enc_hook=encode_hook)
        out = BytesIO()
        try:
            wrapped = {"event": plain if prepare is None else prepare(plain)}
            self._write(out, wrapper, wrapped)
        except Exception as error:  # fastavro raises errors of many kinds.
            raise InvalidArgument(f"the event does not match the schema {self.subject!r}: {error}") from error
        body = out.getvalue()
        check_read_back(event, schema.reader(codec, name)(self._read(body, wrapper)["event"]))
        return prefix + body, {}

    def _write(self, out: BytesIO, wrapper: object, wrapped: object) -> None:
        try:
            self._avro.schemaless_writer(
                out, wrapper, wrapped, strict_allow_default=True, disable_tuple_notation=True
            )
        except Exception:
            self._avro.validate(wrapped, wrapper, disable_tuple_notation=True)  # Its error names the field.
            raise

    def decode[E](self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode an event with the Avro schema that it was written with, after checking its type."""
        schema, body = self._split(value, headers)
        name = ""
        if self._declared:
            name = self._name_in(schema, body)
            codec = self._types.codec_of(name)
        plain = self._read(body, schema.wrapper)["event"]
        event: E
        try:
            event = schema.reader(codec, name)(plain)
        except InvalidArgument:
            if self._own is not None:
                with suppress(InvalidArgument):
                    resolved = self._read(body, schema.wrapper, self._own.wrapper)["event"]
                    event = self._own.reader(codec, name)(resolved)
                    return event
            raise
        return event

    def type_of(self, value: bytes, headers: Headers) -> str:
        """Return the full name of the event's record."""
        return self._name_in(*self._split(value, headers))

    def _name_in(self, schema: _Schema, body: bytes) -> str:
        branch: int = self._read(body, "long") if schema.is_union else 0
        if branch not in range(len(schema.names)):
            raise InvalidArgument(f"the event is not valid Avro: its union has no branch {branch}")
        name = schema.names[branch]
        short = name.rpartition(".")[2]
        if short in self._types.codecs and name not in self._types.codecs:  # A union must not skip it.
            raise InvalidArgument(
                f"the Avro format lists the type as {short!r}, but must list the full name {name!r}"
            )
        return name

    def _split(self, value: bytes, headers: Headers) -> tuple[_Schema, bytes]:
        id_, body = split_prefix(value, headers)
        return self._registry.cached(id_, lambda: self._parse(self._registry.schema(id_), {})), body

    def _read(self, body: bytes, schema: object, reader_schema: object = None) -> Any:
        try:
            return self._avro.schemaless_reader(BytesIO(body), schema, reader_schema)
        except Exception as error:
            raise InvalidArgument(f"the event is not valid Avro: {error!r}") from error

    def _load_writer(self, name: str, subject: str) -> tuple[bytes, _Schema]:
        if self._schema:
            own = Schema(self._schema)
            schema = self._parse_writer(own, name)
            return prefix_of(self._registry.register(subject, own)), schema
        id_, latest = self._registry.version(subject, "latest")
        return prefix_of(id_), self._parse_writer(latest, name)

    def _parse_writer(self, found: Schema, name: str) -> _Schema:
        schema = self._parse(found, {})
        if name and name not in schema.names:
            raise self._lacks_type(name)
        return schema

    def _parse(self, found: Schema, named: dict[str, object]) -> _Schema:
        """Parse a schema from the registry, adding its types and those of its references to `named`."""
        check_kind(found, "AVRO")
        for each in found.references:
            if each.name not in named:
                _, imported = self._registry.version(each.subject, each.version)
                self._parse(imported, named)
        try:
            field = {"name": "event", "type": json.loads(found.text)}
            wrapper = self._avro.parse_schema({"type": "record", "name": "_", "fields": [field]}, named)
        except Exception as error:
            raise InvalidArgument(f"the Avro schema is invalid: {error!r}") from error
        return _Schema(wrapper)


def _name_of(schema: str | Mapping[str, str]) -> str:
    return schema if isinstance(schema, str) else schema.get("name", schema["type"])
