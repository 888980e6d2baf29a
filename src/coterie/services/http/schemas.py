"""JSON schemas of types. Named types are defined once, and referred to elsewhere."""

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Literal, NamedTuple

import msgspec
lazy from pydantic.json_schema import models_json_schema

from coterie._core.codec.conversions import portable_type
from coterie._core.codec.descriptions import TYPE_KEY, Choice, decodable, parts
from coterie._core.codec.foreign import scalar_type
from coterie._core.codec.hooks import encode_hook

lazy from .models import ModelSchemas, ProtoModelSchemas

Schema = dict[str, Any]

NULL: Schema = {"type": "null"}
_NAMED = "#/components/schemas/"
_REF = _NAMED + "{name}"
_INNER = "x-inner-type"
"""The key of a placeholder for a schema. Its value is the position of that schema among those found."""


class _Described(NamedTuple):
    """The schemas of some types, in their order, and the named schemas to which they refer."""

    found: list[Schema]
    named: dict[str, Schema]


class Schemas:
    """Generates JSON schemas for the types of arguments and results. Named types are in `components`.

    A pydantic model may write other fields than it reads. If arguments and results both use such a type, the
    form that results have is named with the suffix `Output`.
    """

    def __init__(self, arguments: list[Any], results: list[Any], *, for_protobuf: bool) -> None:
        self._types = {id(tp): tp for tp in (*arguments, *results)}  # Alive, so that no id is reused.
        models: dict[str, Any] = {}
        described = _describe([*map(decodable, self._types.values())], models)
        read = _with_models(described, models, "validation", for_protobuf=for_protobuf)
        written = _with_models(described, models, "serialization", for_protobuf=for_protobuf)
        if for_protobuf:
            written = written._replace(named=_widened(written.named, read.named))
        self._arguments = dict(zip(self._types, read.found, strict=True))
        all_written = dict(zip(self._types, written.found, strict=True))
        in_arguments = _used_by([self._arguments[id(tp)] for tp in arguments], read.named)
        in_results = _used_by([all_written[id(tp)] for tp in results], written.named)
        names = _names_in_results(in_arguments, in_results)
        references = {_NAMED + old: _NAMED + new for old, new in names.items()}
        self._results = {id(tp): _renamed(all_written[id(tp)], references) for tp in results}
        self.components: dict[str, Schema] = in_arguments | {
            names[name]: _renamed(schema, references) for name, schema in in_results.items()
        }

    def of_argument(self, tp: object) -> Schema:
        """Return the JSON schema of one of the constructor's `arguments`."""
        return self._arguments[id(tp)]

    def of_result(self, tp: object) -> Schema:
        """Return the JSON schema of one of the constructor's `results`."""
        schema: Schema = self._results[id(tp)]
        return schema


def _describe(types: list[object], models: dict[str, Any]) -> _Described:
    """Describe `types`, and add the pydantic models in them to `models`, by a temporary `$ref`.

    The members of unions are described in the same call as all other types, so that no two get one name.
    """
    inner: list[object] = []

    def placeholder(tp: object) -> Schema:
        if tp not in inner:
            inner.append(tp)
        return {_INNER: len(types) + inner.index(tp)}

    def hook(cls: Any) -> Schema:
        if isinstance(cls, Choice):
            members = list(cls.objects.values())
            if cls.others is not None:
                members.append(cls.others)
            options = [*map(placeholder, members)]
            return {"anyOf": options, "description": f"`{TYPE_KEY}` may name the object's class."}
        plain = portable_type(cls) or scalar_type(cls)
        if plain:
            return placeholder(plain)
        reference = f"#/pydantic/{id(cls)}"
        models[reference] = cls
        return {"$ref": reference}

    found, named = _components(types, hook)
    while len(found) < len(types) + len(inner):
        found, named = _components([*types, *inner], hook)
    return _Described(_filled(list(found[: len(types)]), found), _filled(named, found))


def _filled(schema: Any, found: tuple[Schema, ...]) -> Any:
    """Return a copy of `schema` in which each placeholder is replaced by its schema."""
    if isinstance(schema, list):
        return [_filled(item, found) for item in schema]
    if not isinstance(schema, dict):
        return schema
    copied = {key: _filled(value, found) for key, value in schema.items()}
    if not isinstance(copied.get(_INNER), int):
        return copied
    position = copied.pop(_INNER)
    return _filled(found[position], found) | copied


def _components(
    types: list[object], hook: Callable[[type], Schema]
) -> tuple[tuple[Schema, ...], dict[str, Schema]]:
    """Like `msgspec.json.schema_components`, which fails for a field whose default is, say, a `Path`."""
    with suppress(TypeError):
        return msgspec.json.schema_components(types, schema_hook=hook, ref_template=_REF)
    infos = msgspec.inspect.multi_type_info(types)
    for part in parts(infos):
        if isinstance(part, msgspec.inspect.Field) and part.default is not msgspec.NODEFAULT:
            part.default = msgspec.to_builtins(part.default, str_keys=True, enc_hook=encode_hook)
    # No public function takes the changed descriptions, so only these types depend on msgspec's internals.
    internals = sys.modules[msgspec.json.schema_components.__module__]
    named = internals._collect_component_types(infos)
    names = internals._build_name_map(named)
    to_schema = internals._SchemaGenerator(names, hook, _REF).to_schema
    components = {names[cls]: to_schema(info, check_ref=False) for cls, info in named.items()}
    return tuple(map(to_schema, infos)), components


def _with_models(
    described: _Described,
    models: Mapping[str, Any],
    mode: Literal["validation", "serialization"],
    *,
    for_protobuf: bool,
) -> _Described:
    """Add the schemas of pydantic models, and replace their temporary `$ref`s.

    A model whose name is taken by another type gets a name with the prefix `pydantic.`.
    """
    if not models:
        return described
    mapping, definitions = models_json_schema(
        [(cls, mode) for cls in models.values()],
        ref_template="#/$defs/{model}",
        schema_generator=ProtoModelSchemas if for_protobuf else ModelSchemas,
    )
    named = dict(described.named)
    references = {}
    for name, schema in definitions.get("$defs", {}).items():
        valid = re.sub(r"[^A-Za-z0-9._-]", "_", name)
        free = f"pydantic.{valid}" if valid in described.named else valid
        named[free] = schema
        references[f"#/$defs/{name}"] = _NAMED + free
    for temporary, cls in models.items():
        references[temporary] = references[mapping[cls, mode]["$ref"]]
    return _Described(_renamed(described.found, references), _renamed(named, references))


def _widened(written: Mapping[str, Schema], read: Mapping[str, Schema]) -> dict[str, Schema]:
    """Return named schemas or properties in which a field that is read as JSON is written as JSON too."""
    return {name: _wider(schema, read.get(name, schema)) for name, schema in written.items()}


def _wider(written: Schema, read: Schema) -> Schema:
    options = [each for each in read.get("anyOf", [read]) if each != NULL]
    if len(options) != 1 or not options[0].keys() & {"type", "enum", "const", "$ref"}:
        return read  # protobuf has no such type. The JSON that stands for it can hold whatever is written.
    [plain] = options
    wider = dict(written)
    if "anyOf" in written:
        wider["anyOf"] = [each if each == NULL else _wider(each, plain) for each in written["anyOf"]]
    if "properties" in written:
        wider["properties"] = _widened(written["properties"], plain.get("properties", {}))
    for key in ("items", "additionalProperties"):
        if isinstance(written.get(key), dict) and isinstance(plain.get(key), dict):
            wider[key] = _wider(written[key], plain[key])
    return wider


def _used_by(schemas: Iterable[Schema], named: Mapping[str, Schema]) -> dict[str, Schema]:
    """Return the named schemas to which `schemas` refer, directly or through others."""
    used: set[str] = set()
    pending = list(schemas)
    while pending:
        new = (named.keys() & _names_in(pending.pop())) - used
        used |= new
        pending.extend(named[name] for name in new)
    return {name: schema for name, schema in named.items() if name in used}


def _names_in(schema: object) -> Iterator[str]:
    """Yield the names to which `schema` refers."""
    if isinstance(schema, str) and schema.startswith(_NAMED):
        yield schema.removeprefix(_NAMED)
    elif isinstance(schema, (dict, list)):
        for part in schema.values() if isinstance(schema, dict) else schema:
            yield from _names_in(part)


def _names_in_results(read: Mapping[str, Schema], written: Mapping[str, Schema]) -> dict[str, str]:
    """Return the final name of each `written` schema. One that differs from its `read` form gets its own."""
    shared = read.keys() & written.keys()
    differing = {name for name in shared if read[name] != written[name]}
    names = {name: name for name in written}
    for name in sorted(shared) if differing else ():
        if name in differing or not differing.isdisjoint(_used_by([written[name]], written)):
            free = f"{name}Output"
            while free in read or free in names.values():
                free += "Output"
            names[name] = free
    return names


def _renamed(schema: Any, references: Mapping[str, str]) -> Any:
    """Return a copy of `schema` with `references` replaced, in each `$ref` and in each discriminator."""
    if isinstance(schema, dict):
        return {key: _renamed(value, references) for key, value in schema.items()}
    if isinstance(schema, list):
        return [_renamed(item, references) for item in schema]
    if isinstance(schema, str):
        return references.get(schema, schema)
    return schema
