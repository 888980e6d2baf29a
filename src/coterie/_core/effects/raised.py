"""Serializes exceptions for the journal, so that a replay can raise an error that the code once caught."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NoReturn

import msgspec

from ..codec import UNENCODABLE
from ..errors import CoterieError, Diverged, Outcome
from .execution import Execution

__all__ = ["deserialize_error", "serialize_error"]

_MAX_TEXT = 4000
_MAX_CAUSES = 3
_FIELDS = ("errno", "strerror", "filename", "filename2")
"""The attributes of an `OSError`, which `vars` does not show."""
_CATCH = "catch the error inside of the function, and return a value"


class _Unstored:
    """A placeholder for a part of a replayed error that could not be stored.

    Using it makes the code diverge.
    """

    def __init__(self, text: str, execution: Execution) -> None:
        self._text = text
        self._execution = execution

    def __repr__(self) -> str:
        return self._text

    def _diverge(self, *_: object) -> NoReturn:
        error = Diverged(
            f"the code uses {self._text:.60}, a part of an earlier attempt's error that could not be stored",
            hint=_CATCH,
        )
        self._execution.stop(error)
        raise error

    __class__ = property(_diverge)  # `isinstance` reads this attribute.
    __getattr__ = __getitem__ = __iter__ = __len__ = __eq__ = __hash__ = _diverge


def serialize_error(error: BaseException, depth: int = _MAX_CAUSES) -> bytes:
    """Serialize an error's class, arguments and attributes. Each part is tagged with how it is stored."""

    def part(value: object) -> tuple[str, object]:
        if depth and isinstance(value, Exception):
            return "error", serialize_error(value, depth - 1)
        if (
            depth
            and isinstance(error, ExceptionGroup)
            and isinstance(value, list | tuple)
            and tuple(value) == error.exceptions
        ):
            return "errors", [serialize_error(each, depth - 1) for each in error.exceptions]
        with suppress(*UNENCODABLE):
            if repr(msgspec.msgpack.decode(msgspec.msgpack.encode(value))) == repr(value):
                return "whole", value
        return "text", str(value)[:_MAX_TEXT]

    fields = {name: each for name in _FIELDS if (each := getattr(error, name, None)) is not None}
    attributes = {name: part(each) for name, each in (fields | vars(error)).items()}
    cause = part(error.__cause__ if depth and isinstance(error.__cause__, Exception) else None)
    names = [_name_of(type(error)), *map(_name_of, type(error).__bases__)]
    return msgspec.msgpack.encode((names, [*map(part, error.args)], attributes, cause))


def deserialize_error(preserved: bytes, execution: Execution | None = None) -> Exception:
    """Rebuild an error from the output of `serialize_error`. Raises `Diverged` if that is impossible.

    If `execution` is given, it diverges when its code uses a part of the error that could not be stored.
    Otherwise such a part is None.
    """

    def value(part: tuple[str, Any]) -> Any:
        how, kept = part
        if how == "error":
            return deserialize_error(kept, execution)
        if how == "errors":
            return [deserialize_error(each, execution) for each in kept]
        if how == "whole":
            return kept
        return None if execution is None else _Unstored(kept, execution)

    (name, *bases), parts, attributes, cause = msgspec.msgpack.decode(preserved)
    kinds = [each for each in _subclasses(Exception) if _name_of(each) == name]
    # Two classes may have the same name, so prefer the class with the same bases.
    kinds.sort(key=lambda each: [*map(_name_of, each.__bases__)] == bases)
    arguments = tuple(map(value, parts))
    try:
        error = kinds[-1].__new__(kinds[-1], *arguments)  # Skip `__init__`, whose signature is unknown.
    except (IndexError, TypeError, ValueError):
        refusal = Diverged(f"a function has raised {name} before, which cannot be made again", hint=_CATCH)
        if execution is not None:
            execution.stop(refusal)
        raise refusal from None
    error.args, error.__cause__ = arguments, value(cause)
    for key, each in attributes.items():
        if key in _FIELDS and isinstance(error, OSError):
            setattr(error, key, value(each))
        elif (
            execution is not None or each[0] != "text" or not hasattr(error, key)
        ):  # Otherwise use the class's default.
            vars(error)[key] = value(each)
    if isinstance(error, CoterieError):
        error.outcome = Outcome(str(error.outcome))
    return error


def _subclasses(kind: type[Exception]) -> Iterator[type[Exception]]:
    yield kind
    for each in kind.__subclasses__():
        yield from _subclasses(each)


def _name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
