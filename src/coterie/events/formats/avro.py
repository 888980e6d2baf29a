"""The Avro format. Source: https://avro.apache.org/docs/1.12.0/specification/."""

import json
from collections.abc import Mapping
from datetime import date, datetime, time
from decimal import Decimal
from io import BytesIO
from typing import Any, NamedTuple

import msgspec
lazy from confluent_kafka.schema_registry import SchemaRegistryClient

from coterie._core.codec.defaults import with_explicit_defaults
from coterie._core.codec.values import Codec, encode_hook
from coterie.errors import InvalidArgument, InvalidConfiguration

from .base import Headers
from .event_types import TypeNames
from .registry import Schema, prefix_of, split_prefix
from .schemas import SchemaFormat, check_kind, converted, import_extra

_AVRO_TYPES = (bytes, bytearray, date, datetime, Decimal, time)
"""The types that fastavro converts by itself, according to the schema's logical types."""


class _Schema(NamedTuple):
    """A parsed schema."""

    wrapper: object
    """A record whose only field, `event`, has the schema. It is encoded alike, and can carry references."""
    names: list[str]
    """The full name of the type or, for a union, of each branch."""
    is_union: bool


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
        schema: An Avro schema, as a JSON string or already parsed.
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
        if schema:
            try:
                own = self._parse(Schema(self._schema), {})
            except InvalidArgument as error:
                raise InvalidConfiguration(error.message) from error
            if not type and not own.is_union:
                self._declared = own.names[0]

    def encode[E](self, codec: Codec[E], event: E) -> tuple[bytes, Headers]:
        """Return the id of the schema, followed by `event` in Avro."""
        name = self._types.name_of(event)
        prefix, schema = self._writer(name)
        out = BytesIO()
        plain = msgspec.to_builtins(
            with_explicit_defaults(event), builtin_types=_AVRO_TYPES, str_keys=True, enc_hook=encode_hook
        )
        wrapped = {"event": (name, plain) if name and schema.is_union else plain}
        try:
            self._avro.validate(wrapped, schema.wrapper)  # The writer would truncate a float to an int.
            self._avro.schemaless_writer(out, schema.wrapper, wrapped, strict_allow_default=True)
        except Exception as error:  # fastavro raises errors of many kinds.
            raise InvalidArgument(f"the event does not match the schema {self.subject!r}: {error}") from error
        return prefix + out.getvalue(), {}

    def decode[E](self, codec: Codec[E], value: bytes, headers: Headers) -> E:
        """Decode an event with the Avro schema that it was written with, after checking its type."""
        if self._declared:
            codec = self._types.codec_of(self.type_of(value, headers))
        schema, body = self._split(value, headers)
        return converted(codec, self._read(body, schema.wrapper)["event"])

    def type_of(self, value: bytes, headers: Headers) -> str:
        """Return the full name of the event's record."""
        schema, body = self._split(value, headers)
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

    def _read(self, body: bytes, schema: object) -> Any:
        try:
            return self._avro.schemaless_reader(BytesIO(body), schema)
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
        parsed = wrapper["fields"][0]["type"]
        if isinstance(parsed, list):
            return _Schema(wrapper, [_name_of(branch) for branch in parsed], is_union=True)
        return _Schema(wrapper, [_name_of(parsed)], is_union=False)


def _name_of(schema: str | Mapping[str, str]) -> str:
    return schema if isinstance(schema, str) else schema.get("name", schema["type"])
