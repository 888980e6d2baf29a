"""Encodes pydantic models so that they survive a round trip, including their `model_fields_set`.

All fields are written, because the reader may have different defaults. An extra key lists the fields that
were not set.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Iterator
from datetime import datetime
from itertools import zip_longest
from typing import Any, TypeGuard

import msgspec
lazy from pydantic import BaseModel

from .descriptions import UNSET_KEY, is_model

_ROOT_KEY = "__root__"
"""The key for the data of a model that is not dumped as a mapping, such as a `RootModel` of a list."""
_SEQUENCES = (list, tuple, set, frozenset, deque)
_decode_unset = msgspec.json.Decoder(dict[str, list[str]]).decode


def dump_model(model: BaseModel, encode: Callable[[object], bytes]) -> object:
    """Return the data to encode for a model. Raise `TypeError` if a reader would build a different model."""
    sent = list(_walk(model))
    unset = {}
    for path, part in sent:
        if _is_instance(part):
            names = sorted(type(part).model_fields.keys() - part.model_fields_set)
            if names:
                unset[path] = names
    changed = None
    # A model may reject its own defaults as input, as with `name: str = None`. In that case, try again
    # without the unset fields.
    for exclude_unset in (False, True):
        data: object = model.model_dump(by_alias=True, round_trip=True, exclude_unset=exclude_unset)
        if unset:
            fields = data if isinstance(data, dict) else {_ROOT_KEY: data}
            data = {**fields, UNSET_KEY: msgspec.json.encode(unset).decode()}
        encoded = encode(data)
        try:
            copy = load_model(type(model), msgspec.msgpack.decode(encoded))
        except ValueError:
            continue
        pairs = zip_longest(sent, _walk(copy), fillvalue=("", ...))
        changed_paths = (
            sent_path or copy_path
            for (sent_path, sent_part), (copy_path, copy_part) in pairs
            if sent_path != copy_path or not _same(sent_part, copy_part)
        )
        changed = next(changed_paths, None)
        if changed is None:
            return data
    if changed is not None:
        raise TypeError(
            f"`{type(model).__name__}{changed}` would not arrive as it was sent: it may be private, excluded,"
            " changed by a validator, or of a type that its annotation does not identify"
        )
    # The model is invalid. Send it anyway, so that the reader reports the validation error.
    return model.model_dump(by_alias=True, round_trip=True)


def load_model(cls: type[BaseModel], data: object) -> BaseModel:
    """Reverse `dump_model`. Validation is not strict, because some types are sent as strings."""
    if not isinstance(data, dict) or UNSET_KEY not in data:
        return cls.model_validate(data, strict=False)
    fields = dict(data)
    unset = _decode_unset(str(fields.pop(UNSET_KEY)))
    model = cls.model_validate(fields.get(_ROOT_KEY, fields), strict=False)
    for path, part in _walk(model):
        if path in unset and _is_instance(part):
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


def _is_instance(value: object) -> TypeGuard[BaseModel]:
    return is_model(type(value))


def _walk(value: object, path: str = "") -> Iterator[tuple[str, object]]:
    """Yield each model and plain value in `value` with its path. For a dataclass, yield its class."""
    if _is_instance(value):
        yield path, value
        fields = {name: getattr(value, name, None) for name in type(value).model_fields}
        for name, held in (fields | (value.model_extra or {}) | (value.__pydantic_private__ or {})).items():
            yield from _walk(held, f"{path}.{name}")
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        yield path, type(value)
        for field in dataclasses.fields(value):
            yield from _walk(getattr(value, field.name, None), f"{path}.{field.name}")
    elif isinstance(value, (dict, frozendict)):
        for index, (key, held) in enumerate(value.items()):
            yield f"{path}[{index}]", key
            yield from _walk(held, f"{path}[{index}]")
    elif isinstance(value, (list, tuple, deque)):
        for index, held in enumerate(value):
            yield from _walk(held, f"{path}[{index}]")
    else:
        yield path, value


def _same(sent: object, arrived: object) -> bool:
    if _is_instance(sent) and _is_instance(arrived):
        return type(sent) is type(arrived) and sent.model_fields_set == arrived.model_fields_set
    if isinstance(sent, datetime) and isinstance(arrived, datetime) and sent.tzinfo and arrived.tzinfo:
        # `==` is false during the hour that repeats when daylight saving time ends.
        return sent.timestamp() == arrived.timestamp()
    return sent == arrived or (sent != sent and arrived != arrived)  # noqa: PLR0124 - NaN is unequal to itself
