"""Encodes pydantic models so that they survive a round trip, including their `model_fields_set`.

All fields are written, because the reader may have different defaults. An extra key lists the fields that
were not set.
"""

import dataclasses
from collections import deque
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any

import msgspec
lazy from pydantic import BaseModel
lazy from pydantic.json_schema import GenerateJsonSchema

from .conversions import conversion_of
from .descriptions import UNSET_KEY, fields_of, is_model, names_in_data
from .differences import find_difference
from .hooks import ENCODER
from .immutable import ATOMS
from .screening import check_depth
from .shapes import check_shape
from .untyped import write_any, write_unchecked
from .walks import Check, Walk

_ROOT_KEY = "__root__"
"""The key for the data of a model that is not dumped as a mapping, such as a `RootModel` of a list."""
_SEQUENCES = (list, tuple, set, frozenset, deque)
_CONTAINERS = (list, tuple, deque, dict, frozendict)
"""The containers that `_models_in` enters."""
_decode_unset = msgspec.json.Decoder(dict[str, list[str]]).decode

_PLAIN_SCALARS = "any none bool int float decimal str bytes uuid enum literal date time datetime timedelta"
_PLAIN_SCHEMAS = {
    **dict.fromkeys((*_PLAIN_SCALARS.split(), "model-fields"), ()),
    **dict.fromkeys(("definitions", "model", "model-field", "default", "nullable"), ("schema",)),
    **dict.fromkeys(("list", "set", "frozenset", "tuple"), ("items_schema",)),
    "dict": ("keys_schema", "values_schema"),
}
"""The kinds of pydantic's schemas that only check a value, with the names of their parts."""
_OWN_CODE = (
    *("serialization", "serialization_exclude", "serialization_exclude_if", "post_init", "custom_init"),
    *("strip_whitespace", "to_lower", "to_upper", "root_model", "extras_schema", "on_error"),
)
_PLAIN_CONFIG = {
    *("title", "strict", "validate_by_name", "validate_by_alias", "serialize_by_alias", "from_attributes"),
    *(
        "extra_fields_behavior",
        "validate_default",
        "hide_input_in_errors",
        "arbitrary_types_allowed",
        "revalidate_instances",
    ),
}


def is_plain_model(cls: Any) -> bool:
    """Return whether a model holds only its fields, and its validation can reject but not change them."""
    cls.model_rebuild(raise_errors=False)
    schema = cls.__pydantic_core_schema__
    pending = [schema, *schema.get("definitions", ())]
    while pending:
        part = pending.pop()
        if part["type"] == "definition-ref" and "serialization" not in part:
            continue
        if part["type"] not in _PLAIN_SCHEMAS or any(map(part.get, _OWN_CODE)):
            return False
        if part["type"] == "model" and not _has_plain_fields(part["cls"], part.get("config", {})):
            return False
        for inner in filter(None, map(part.get, _PLAIN_SCHEMAS[part["type"]])):
            pending += inner if isinstance(inner, list) else [inner]
        pending += part.get("fields", {}).values()
    return True


def _has_plain_fields(cls: Any, config: dict[str, object]) -> bool:
    if not config.keys() <= _PLAIN_CONFIG or config.get("extra_fields_behavior") == "allow":
        return False
    names = (names_in_data(cls, name) for name in cls.model_fields)
    are_described = len(fields_of(msgspec.inspect.CustomType(cls))) == len(cls.model_fields)
    return (
        are_described and config.get("validate_by_alias", True) is True and all(w in r[:1] for r, w in names)
    )


def with_unset_fields(data: object, model: BaseModel) -> object:
    """Return the data of a model, with the key that lists the fields which were not set, if there are any."""
    unset = {}
    for path, part in _models_in(model):
        if names := type(part).__pydantic_fields__.keys() - part.__pydantic_fields_set__:
            unset[path] = sorted(names)
    if not unset:
        return data
    fields = data if isinstance(data, dict) else {_ROOT_KEY: data}
    return {**fields, UNSET_KEY: msgspec.json.encode(unset).decode()}


def dump_model(cls: type[BaseModel], model: BaseModel, walk: Walk, depth: int) -> object:
    """Return the data of any model, from which a reader of `cls` builds the same one. Raises `TypeError`."""
    walk.spend(check_shape(model), depth)
    difference = data = None
    # A model may reject its own defaults as input, as with `name: str = None`. Then its unset fields are left
    # out. And where its annotation does not identify the type of a value, that needs a tag.
    for exclude_unset, needs_tags in ((False, False), (True, False), (False, True), (True, True)):
        dump = model.model_dump(by_alias=True, round_trip=True, exclude_unset=exclude_unset)
        if not needs_tags:
            data = with_unset_fields(write_unchecked(dump), model)
            arrived = _through_msgpack(data)
        else:
            arrived = with_unset_fields(dump, model)
        try:
            found = find_difference(model, load_model(cls, arrived))
        except ValueError:
            continue
        if found is None:
            return _with_tags(arrived, walk, depth) if needs_tags else data
        difference = found
    if difference is not None:
        raise TypeError(difference.explain())
    walk.require(Check.DECODE)  # The model is invalid, which the reader explains best.
    return data


def _through_msgpack(data: object) -> object:
    encoded = ENCODER.encode(data)
    check_depth(encoded)
    return msgspec.msgpack.decode(encoded)


def _with_tags(dump: object, walk: Walk, depth: int) -> object:
    walk.require(Check.COMPARE)
    walk.is_in_model = walk.is_in_dump = True
    try:
        return write_any(dump, walk, depth)
    finally:
        walk.is_in_model = walk.is_in_dump = False


def load_model(cls: type[BaseModel], data: object) -> BaseModel:
    """Reverse `dump_model`. Validation is not strict, because some types are sent as strings."""
    if not isinstance(data, dict) or UNSET_KEY not in data:
        return cls.model_validate(data, strict=False)
    fields = dict(data)
    unset = _decode_unset(str(fields.pop(UNSET_KEY)))
    model = cls.model_validate(fields.get(_ROOT_KEY, fields), strict=False)
    for path, part in [("", model)] if unset.keys() == {""} else _models_in(model):
        if path in unset:
            part.model_fields_set.difference_update(unset[path])
    return model


def dump_for_json(model: BaseModel) -> object:
    """Return the data to encode as JSON, with computed fields. Raises `ValueError` if JSON cannot hold it.

    Bytes are written as the model reads them, which is as UTF-8 by default. msgspec would write base64.
    """
    data = model.model_dump(by_alias=True)
    if not _has_bytes(data):
        return data
    try:
        return _with_bytes_of(model.model_dump(by_alias=True, mode="json"), data)
    except ValueError:
        raise ValueError(
            f"the bytes in {type(model).__name__} must be UTF-8, unless its model_config sets ser_json_bytes "
            'and val_json_bytes to "base64"'
        ) from None


def _has_bytes(data: object) -> bool:
    if isinstance(data, (dict, frozendict)):
        return any(map(_has_bytes, data.values()))
    if isinstance(data, _SEQUENCES):
        return any(map(_has_bytes, data))
    return isinstance(data, bytes)


def _with_bytes_of(as_json: Any, data: object) -> object:
    """Return `data` with its bytes taken from `as_json`, in which pydantic has also masked the secrets."""
    if not _has_bytes(data):
        return data
    if isinstance(data, (dict, frozendict)) and isinstance(as_json, dict):
        values = map(_with_bytes_of, as_json.values(), data.values(), strict=True)
        return dict(zip(data, values, strict=True))
    if isinstance(data, _SEQUENCES) and isinstance(as_json, list):
        return list(map(_with_bytes_of, as_json, data, strict=False))
    return as_json


@lru_cache(maxsize=1024)
def _reader_of_fields(cls: Any) -> Callable[[Any], dict[str, object]] | None:
    """Return the function that gives all that a model or a dataclass holds. None for any other class."""
    if is_model(cls):
        return _held_by_model
    if dataclasses.is_dataclass(cls):
        names = [field.name for field in dataclasses.fields(cls)]
        return lambda record: {name: getattr(record, name, None) for name in names}
    return None


def _held_by_model(model: BaseModel) -> dict[str, object]:
    names, held = type(model).__pydantic_fields__, vars(model)
    if list(held) != list(names):
        held = {name: getattr(model, name, None) for name in names}
    if model.__pydantic_extra__ or model.__pydantic_private__:
        return held | (model.__pydantic_extra__ or {}) | (model.__pydantic_private__ or {})
    return held


def _models_in(value: Any, path: str = "") -> list[tuple[str, BaseModel]]:
    """Return the models in a value, each with its path."""
    cls: Any = type(value)
    found = []
    if (read := _reader_of_fields(cls)) is not None:
        if read is _held_by_model:
            found.append((path, value))
        for name, held in read(value).items():
            if type(held) not in ATOMS:
                found += _models_in(held, f"{path}.{name}")
    elif isinstance(value, _CONTAINERS):
        for index, held in enumerate(value.values() if isinstance(value, (dict, frozendict)) else value):
            if type(held) not in ATOMS:
                found += _models_in(held, f"{path}[{index}]")
    return found


@cache
def schema_generator() -> type[GenerateJsonSchema]:
    """Return pydantic's generator of JSON schemas, extended with the classes that have a conversion."""

    class WithConversions(GenerateJsonSchema):
        def is_instance_schema(self, schema: Any) -> dict[str, Any]:
            return {} if conversion_of(schema["cls"]) else super().is_instance_schema(schema)

    return WithConversions
