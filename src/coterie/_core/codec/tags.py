"""Stores a value together with its type, where no annotation says what to restore.

Such a value is a *tag*: a MessagePack extension that holds the name of its class, and its data. A reader that
knows nothing of tags would hand the extension itself to the application. So bytes that contain a tag are
*sealed*: they are put into an extension that claims to be a timestamp, and that such a reader rejects.
"""

import datetime as dt
import pathlib
import re
import uuid
from collections import deque
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any

import msgspec
lazy import pydantic

from .conversions import conversion_named
from .descriptions import decodable
from .foreign import PARSED_FROM_TEXT, unfrozen
from .hooks import ENCODER, Buffer

CODE = 67
"""The type of the extension of a tag."""
CONVERTED = "+"
"""The prefix of the name of a class that has a conversion."""
_SEAL = b"\xc9%b\xff"
"""The head of an extension of any length, with the type of a timestamp."""
_SEAL_BYTES = 6
_PADDING = b"\xc0" * 12
"""No timestamp is longer than this."""


def _parser_of(cls: type) -> Callable[[Any], object]:
    return lambda text: msgspec.convert(text, cls)


_TIMES = [unfrozen(each) or each for each in (dt.date, dt.datetime, dt.time)]
AS_MSGSPEC_WRITES = (Decimal, uuid.UUID, dt.timedelta)
AS_ISO_TEXT = tuple(_TIMES)
AS_TEXT = (pathlib.PosixPath, pathlib.PurePosixPath, pathlib.PureWindowsPath, *PARSED_FROM_TEXT)
AS_KEYS = (set, frozenset)
"""Their members are stored as the keys of a mapping, which makes a reader restore tuples as tuples."""

_LOADERS: dict[str, Callable[[Any], object]] = {
    **{cls.__name__: _parser_of(cls) for cls in AS_MSGSPEC_WRITES},
    **{cls.__name__: cls.fromisoformat for cls in AS_ISO_TEXT},  # type: ignore[attr-defined]
    **{cls.__name__: cls for cls in (*AS_TEXT, *AS_KEYS, deque)},
}
_OF_PYDANTIC = re.compile(r"[A-Z][A-Za-z]*(Url|Dsn)|Secret(Str|Bytes)")
"""The classes that `model_dump` leaves in its result, and that their constructor restores."""


def is_of_pydantic(cls: type) -> bool:
    """Return whether `cls` is one of pydantic's URLs or secrets."""
    if not (cls.__module__.startswith("pydantic.") and _OF_PYDANTIC.fullmatch(cls.__name__)):
        return False
    return getattr(pydantic, cls.__name__, None) is cls


def tag(name: str, data: object) -> msgspec.msgpack.Ext:
    """Return the tag for an instance of the class with this name. `data` may contain further tags."""
    return msgspec.msgpack.Ext(CODE, ENCODER.encode((name, data)))


def tag_reader(dec_hook: Callable[[type, Any], object]) -> Callable[[int, memoryview], object]:
    """Return the `ext_hook` that restores tags. `dec_hook` builds the types that conversions have chosen."""

    def read_tag(code: int, encoded: memoryview) -> object:
        if code != CODE:
            return msgspec.msgpack.Ext(code, bytes(encoded))
        name, data = decode(encoded)
        try:
            if _OF_PYDANTIC.fullmatch(name):
                return getattr(pydantic, name)(data)
            if not name.startswith(CONVERTED):
                return _LOADERS[name](data)
            conversion = conversion_named(name.removeprefix(CONVERTED))
            if conversion is None:
                raise msgspec.ValidationError(f"this process has no store_as for the class {name[1:]}")
            return conversion.load(msgspec.convert(data, decodable(conversion.stored), dec_hook=dec_hook))
        except (KeyError, TypeError, ValueError, ArithmeticError, AttributeError, ImportError) as error:
            raise msgspec.ValidationError(f"a stored {name!r:.60} cannot be restored: {error}") from error

    decode = msgspec.msgpack.Decoder(tuple[str, Any], ext_hook=read_tag).decode
    return read_tag


def sealed(encoded: bytes) -> bytes:
    """Return bytes that contain tags in a form that no reader can mistake."""
    return _SEAL % (len(_PADDING) + len(encoded)).to_bytes(4) + _PADDING + encoded


def is_sealed(data: Buffer) -> bool:
    """Return whether `data` comes from `sealed`."""
    head = bytes(memoryview(data)[: _SEAL_BYTES + len(_PADDING)])
    return head.startswith(_SEAL[:1]) and head[_SEAL_BYTES - 1 :] == _SEAL[-1:] + _PADDING


def unsealed(data: Buffer) -> Buffer:
    """Reverse `sealed`. Any other data is returned as it is."""
    return memoryview(data)[_SEAL_BYTES + len(_PADDING) :] if is_sealed(data) else data


def combined(parts: Sequence[Buffer], around: Callable[[list[msgspec.Raw]], object]) -> bytes:
    """Encode the data that `around` builds from values that are already encoded."""
    encoded = ENCODER.encode(around([msgspec.Raw(unsealed(part)) for part in parts]))
    return sealed(encoded) if any(map(is_sealed, parts)) else encoded


def parts_of(data: Buffer, tp: Any) -> Any:
    """Decode `data` as a list or a dict `tp` of `Raw` values, each of which can be read by itself."""
    parts = msgspec.msgpack.decode(unsealed(data), type=tp)
    if not is_sealed(data):
        return parts
    if isinstance(parts, dict):
        return {name: sealed(bytes(part)) for name, part in parts.items()}
    return [sealed(bytes(part)) for part in parts]


def _shown(code: int, encoded: memoryview) -> object:
    if code != CODE:
        return msgspec.msgpack.Ext(code, bytes(encoded))
    name, data = _decode_shown(encoded)
    return tuple(data) if name in {"set", "frozenset"} and isinstance(data, dict) else data


_decode_shown = msgspec.msgpack.Decoder(tuple[str, Any], ext_hook=_shown).decode


def as_plain_data(data: Buffer, tp: Any = Any) -> Any:
    """Decode stored bytes without their type, to show or to inspect them. A tag gives only its data."""
    return msgspec.msgpack.decode(unsealed(data), type=tp, ext_hook=_shown)
