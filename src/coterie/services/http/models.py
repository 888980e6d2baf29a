"""JSON schemas of pydantic models, as the gateway reads and writes them.

The gateway dumps a model in pydantic's Python mode, and msgspec writes the JSON. So the settings and the
serializers that pydantic applies only in its JSON mode do not shape a result.
"""

from collections.abc import Mapping
from typing import Any, override

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue

from .keywords import COMPUTED

type _Core = Mapping[str, Any]
"""A core schema, which is pydantic's own description of a type."""

_ANY: _Core = {"type": "any"}
_LISTS = frozenset({"list", "set", "frozenset"})
_RECORDS = frozenset({"model", "dataclass", "typed-dict", "definition-ref"})
_WRAPPERS = frozenset({"default", "nullable", "function-before", "function-after", "function-wrap"})


class ModelSchemas(GenerateJsonSchema):
    """Describes models for OpenAPI."""

    @override
    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        if "serialization" not in schema or self.mode == "validation":
            return super().generate_inner(schema)
        if not self._follows_serializer(schema):
            return super().generate_inner(_without(schema, "serialization"))
        serializer = schema["serialization"]
        if schema["type"] == "model" and "return_schema" in serializer:
            # The model gets the fields of the return type. A mere reference would not be a protobuf message.
            returned = _without(serializer["return_schema"], "ref")
            schema = schema | {"serialization": serializer | {"return_schema": returned}}
        return super().generate_inner(schema)

    def _follows_serializer(self, schema: _Core) -> bool:
        """Return whether the serializer of `schema` decides its type in a result."""
        serializer = schema["serialization"]
        default = "json" if serializer["type"] in {"format", "to-string"} else "always"
        return not serializer.get("when_used", default).startswith("json")

    @override
    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> JsonSchemaValue:
        return {}  # A type that only its serializer describes may be any value.

    @override
    def decimal_schema(self, schema: Any) -> JsonSchemaValue:
        return {"type": "string", "format": "decimal"}  # pydantic also offers a number, which is rounded.

    @override
    def date_schema(self, schema: Any) -> JsonSchemaValue:
        return self._written_as_text(super().date_schema(schema), "date")

    @override
    def time_schema(self, schema: Any) -> JsonSchemaValue:
        return self._written_as_text(super().time_schema(schema), "time")

    @override
    def datetime_schema(self, schema: Any) -> JsonSchemaValue:
        return self._written_as_text(super().datetime_schema(schema), "date-time")

    @override
    def timedelta_schema(self, schema: Any) -> JsonSchemaValue:
        return self._written_as_text(super().timedelta_schema(schema), "duration")

    def _written_as_text(self, described: JsonSchemaValue, form: str) -> JsonSchemaValue:
        if self.mode == "validation" or described.get("type") == "string":
            return described
        return {"type": "string", "format": form}

    @override
    def model_fields_schema(self, schema: Any) -> JsonSchemaValue:
        return self._with_computed_fields(super().model_fields_schema(schema), schema)

    @override
    def dataclass_args_schema(self, schema: Any) -> JsonSchemaValue:
        return self._with_computed_fields(super().dataclass_args_schema(schema), schema)

    def _with_computed_fields(self, described: JsonSchemaValue, schema: _Core) -> JsonSchemaValue:
        """Describe computed fields alike in both modes, so that a client can pass a result as an argument."""
        computed = {
            field.get("alias") or field["property_name"]: self.generate_inner(field) | {COMPUTED: True}
            for field in schema.get("computed_fields", ())
        }
        described["properties"].update(computed)
        required = [name for name in described.pop("required", ()) if name not in computed]
        if required:
            described["required"] = required
        return described


class ProtoModelSchemas(ModelSchemas):
    """Describes models for protobuf, where a field that changes its type breaks the existing clients.

    So a field keeps its declared type, unless the return type of its serializer contradicts that.
    """

    @override
    def _follows_serializer(self, schema: _Core) -> bool:
        returned = schema["serialization"].get("return_schema", _ANY)
        return super()._follows_serializer(schema) and not _fits(returned, schema)

    @override
    def field_is_required(self, field: Any, total: bool) -> bool:
        if field["type"] == "typed-dict-field":
            return bool(field.get("required", total))
        return bool(field["schema"]["type"] != "default")


def _without(schema: _Core, key: str) -> Any:
    return {name: value for name, value in schema.items() if name != key}


def _fits(returned: _Core, declared: _Core) -> bool:
    """Return whether the return type of a serializer agrees with the declared type, as far as it tells."""
    if returned["type"] == declared["type"] == "nullable":
        return _fits(returned["schema"], declared["schema"])
    if declared["type"] in _WRAPPERS:
        return _fits(returned, declared["schema"])
    match returned["type"], declared["type"]:
        case ("any", _) | (_, "any") | ("int", "float"):
            return True
        case "dict", "dict":
            return _fits(returned.get("values_schema", _ANY), declared.get("values_schema", _ANY))
        case "dict", kind:
            return kind in _RECORDS and returned.get("values_schema", _ANY)["type"] == "any"
        case ours, theirs if {ours, theirs} <= _LISTS:
            return _fits(returned.get("items_schema", _ANY), declared.get("items_schema", _ANY))
        case ours, theirs:
            return ours == theirs and ours in {"bool", "int", "float", "str"}
