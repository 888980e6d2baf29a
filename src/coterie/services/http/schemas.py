"""JSON schemas of types. Named types are defined once, and referred to elsewhere."""

import re
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec
lazy from pydantic.json_schema import GenerateJsonSchema, models_json_schema

from coterie._core.codec.descriptions import TYPE_KEY, Choice, decodable, parts, portable_type
from coterie._core.codec.foreign import scalar_type
from coterie._core.codec.values import encode_hook

Schema = dict[str, Any]

REF = "#/components/schemas/{name}"


class Schemas:
    """Generates JSON schemas for `types`. Named types are defined once, in `components`."""

    def __init__(self, types: Iterable[Any]) -> None:
        each = {id(tp): tp for tp in types}
        models: dict[str, Any] = {}
        inner: dict[str, Schema] = {}

        def hook(cls: Any) -> Schema:
            if isinstance(cls, Choice):
                members = list(cls.objects.values())
                if cls.others is not None:
                    members.append(cls.others)
                schemas, named = _components(members, hook)
                inner.update(named)
                return {"anyOf": list(schemas), "description": f"`{TYPE_KEY}` may name the object's class."}
            plain = portable_type(cls) or scalar_type(cls)
            if plain:
                (schema,), named = _components([plain], hook)
                inner.update(named)
                return schema
            models[f"{cls.__module__}.{cls.__qualname__}"] = cls
            return {"$ref": f"#/pydantic/{cls.__module__}.{cls.__qualname__}"}

        self.components: dict[str, Schema]
        found, self.components = _components([*map(decodable, each.values())], hook)
        self.components = inner | self.components
        references = _lift_models(models, self.components)
        self.components.update(_renamed(self.components, references))
        self._types = each  # Keeps the types alive, so that their ids are not reused.
        self._found: dict[int, Schema] = {
            key: _renamed(schema, references) for key, schema in zip(each, found, strict=True)
        }

    def of(self, tp: object) -> Schema:
        """Return the JSON schema of a type that was passed to the constructor."""
        return self._found[id(tp)]


def _components(
    types: list[object], hook: Callable[[type], Schema]
) -> tuple[tuple[Schema, ...], dict[str, Schema]]:
    """Like `msgspec.json.schema_components`, which fails for a field whose default is, say, a `Path`."""
    with suppress(TypeError):
        return msgspec.json.schema_components(types, schema_hook=hook, ref_template=REF)
    infos = msgspec.inspect.multi_type_info(types)
    for part in parts(infos):
        if isinstance(part, msgspec.inspect.Field) and part.default is not msgspec.NODEFAULT:
            part.default = msgspec.to_builtins(part.default, str_keys=True, enc_hook=encode_hook)
    # No public function takes the changed descriptions, so only these types depend on msgspec's internals.
    internals = sys.modules[msgspec.json.schema_components.__module__]
    named = internals._collect_component_types(infos)
    names = internals._build_name_map(named)
    to_schema = internals._SchemaGenerator(names, hook, REF).to_schema
    components = {names[cls]: to_schema(info, check_ref=False) for cls, info in named.items()}
    return tuple(map(to_schema, infos)), components


def _lift_models(models: Mapping[str, Any], components: dict[str, Schema]) -> dict[str, str]:
    """Add the schemas of pydantic models to `components`. Return a map from temporary to final `$ref`s.

    A model whose name is taken by another type gets a name with the prefix `pydantic.`.
    """
    if not models:
        return {}
    modes: list[Any] = [(cls, "validation") for cls in models.values()]

    class Exact(GenerateJsonSchema):
        def decimal_schema(self, schema: object) -> Schema:
            return {"type": "string", "format": "decimal"}  # pydantic also offers a number, which is rounded.

    mapping, definitions = models_json_schema(modes, ref_template="#/$defs/{model}", schema_generator=Exact)
    names = {}
    for name in definitions.get("$defs", {}):
        valid = re.sub(r"[^A-Za-z0-9._-]", "_", name)
        names[f"#/$defs/{name}"] = f"pydantic.{valid}" if valid in components else valid
    references = {old: REF.format(name=new) for old, new in names.items()}
    for name, schema in definitions.get("$defs", {}).items():
        components[names[f"#/$defs/{name}"]] = _renamed(schema, references)
    for key, cls in models.items():
        references[f"#/pydantic/{key}"] = references[mapping[cls, "validation"]["$ref"]]
    return references


def _renamed(schema: Any, references: Mapping[str, str]) -> Any:
    """Return a copy of `schema` in which each `$ref` that `references` names is replaced."""
    if isinstance(schema, dict):
        copied = {}
        for key, value in schema.items():
            if key == "$ref" and isinstance(value, str):
                copied[key] = references.get(value, value)
            else:
                copied[key] = _renamed(value, references)
        return copied
    if isinstance(schema, list):
        return [_renamed(item, references) for item in schema]
    return schema
