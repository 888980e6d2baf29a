"""Encodes pydantic models so that they survive a round trip, including their `model_fields_set`.

All fields are written, because the reader may have different defaults. An extra key lists the fields that
were not set.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import lru_cache
from itertools import zip_longest
from typing import Any, TypeGuard

import msgspec
lazy from pydantic import BaseModel

from .columns import PLAIN
from .descriptions import UNSET_KEY, is_model
from .immutable import ATOMS

_ROOT_KEY = "__root__"
"""The key for the data of a model that is not dumped as a mapping, such as a `RootModel` of a list."""
_SEQUENCES = (list, tuple, set, frozenset, deque)
_CONTAINERS = (list, tuple, deque, dict, frozendict)
"""The containers that `_walk` enters."""
_decode_unset = msgspec.json.Decoder(dict[str, list[str]]).decode


def dump_model(model: BaseModel, encode: Callable[[object], bytes]) -> object:
    """Return the data to encode for a model. Raise `TypeError` if a reader would build a different model."""
    unset = {}
    for path, part in _models_in(model):
        if names := type(part).__pydantic_fields__.keys() - part.__pydantic_fields_set__:
            unset[path] = sorted(names)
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
        if _is_exact_copy(model, copy):
            return data
        pairs = zip_longest(_walk(model), _walk(copy), fillvalue=("", ...))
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


def _is_instance(value: object) -> TypeGuard[BaseModel]:
    return is_model(type(value))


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
    """Return the models among what `_walk` yields, without visiting plain values."""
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


def _is_exact_copy(sent: Any, copy: Any) -> bool:
    """Return whether two values have the same classes and parts. If so, `_walk` need not compare them."""
    if type(sent) is not type(copy):
        return False
    cls: Any = type(sent)
    if (read := _reader_of_fields(cls)) is not None:
        if read is _held_by_model and sent.__pydantic_fields_set__ != copy.__pydantic_fields_set__:
            return False
        sent, copy, cls = read(sent), read(copy), dict
    if cls is dict:
        if list(sent) != list(copy):
            return False
        sent, copy = sent.values(), copy.values()
    elif cls is not list and cls is not tuple:
        return not isinstance(sent, _CONTAINERS) and _same(sent, copy)
    if len(sent) != len(copy):
        return False
    for one, other in zip(sent, copy):  # noqa: B905 - `strict` would double the time of this loop
        if not (one == other if type(one) in PLAIN and type(other) in PLAIN else _is_exact_copy(one, other)):
            return False
    return True


def _walk(value: Any, path: str = "") -> Iterator[tuple[str, object]]:
    """Yield each model and plain value in `value` with its path. For a dataclass, yield its class."""
    cls: Any = type(value)
    if (read := _reader_of_fields(cls)) is not None:
        yield path, value if read is _held_by_model else cls
        for name, held in read(value).items():
            yield from _walk(held, f"{path}.{name}")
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
