"""Lets msgspec encode the classes that it does not know. Nothing here checks what a reader would get."""

import sys
from collections import deque
from typing import Any

import msgspec

from .conversions import conversion_of
from .descriptions import is_model
from .foreign import ORM_HINT, PARSED_FROM_TEXT, is_orm_class, scalar_type, to_scalar

UNENCODABLE = (TypeError, ValueError, OverflowError, RecursionError)
"""The errors that `Codec.encode` raises for a value that it refuses."""

UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The errors that `Codec.read` raises for bytes that are not a value of the codec's type."""

Buffer = bytes | bytearray | memoryview | msgspec.Raw

_DUMPED_BY_PYDANTIC = ("pydantic", "pydantic_core", "re")
"""Modules whose objects are sent as the string or list that pydantic dumps them to and can parse again."""


class AsKey:
    """Stands for `data` as the key of a mapping that is to be encoded, although `data` may be unhashable."""

    __slots__ = ("data",)

    def __init__(self, data: object) -> None:
        self.data = data


def encode_hook(value: Any) -> object:
    """Convert a pydantic model, or a field value that msgspec does not know, into encodable data.

    Raises `TypeError` for a value of an unsupported type.
    """
    cls = type(value)
    if cls is AsKey:
        return value.data
    if is_model(cls):
        return value.model_dump(by_alias=True, round_trip=True)
    if (conversion := conversion_of(cls)) is not None:
        return conversion.dump(value)
    if isinstance(value, str):  # A subclass, such as Django's SafeString.
        return str.__str__(value)
    if scalar_type(cls):
        return to_scalar(value)
    if cls in PARSED_FROM_TEXT:
        return str(value)
    if hasattr(cls, "get_secret_value"):  # Look on the class, because a mock instance has every attribute.
        return value.get_secret_value()
    core = sys.modules.get("pydantic_core")
    if core is not None and cls.__module__.partition(".")[0] in _DUMPED_BY_PYDANTIC:
        return core.to_jsonable_python(value)
    if cls is deque:
        return list(value)
    raise unsupported(cls)


def unsupported(cls: type) -> TypeError:
    """Return the error for an instance of a class that has no stored form."""
    hint = ORM_HINT if is_orm_class(cls) else "pass plain values, or declare its form with store_as"
    return TypeError(f"a value of type {type_name(cls)} cannot be sent or stored; {hint}")


def type_name(tp: object) -> str:
    """Return the name of `tp` as it would be written in an annotation."""
    if isinstance(tp, type) and not getattr(tp, "__args__", None):
        return tp.__qualname__
    return str(tp).replace("typing.", "")


ENCODER = msgspec.msgpack.Encoder(enc_hook=encode_hook)
"""For Coterie's own records, and for the data that a writer has prepared. A user's value needs a `Codec`."""
