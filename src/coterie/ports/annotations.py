"""Reads a program's signatures and types in the same way on every version of Python."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, get_args, get_origin

__all__ = ["signature_of", "unaliased", "with_types"]

_LENIENTLY: dict[str, Any] = {}
if sys.version_info >= (3, 14):
    from annotationlib import Format

    _LENIENTLY["annotation_format"] = Format.FORWARDREF


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of `function`, even if its annotations name what is not defined.

    From Python 3.14 on that needs no quotes, and `inspect.signature` raises `NameError` for it.
    """
    return inspect.signature(function, follow_wrapped=follow_wrapped, **_LENIENTLY)


def unaliased(tp: Any) -> Any:
    """Return the type that `tp` stands for, if a `type` statement has made it; otherwise `tp`."""
    alias = get_origin(tp) or tp
    if type(alias).__name__ != "TypeAliasType":  # Of `typing` from 3.12 on, or of `typing_extensions`.
        return tp
    typevars = dict(zip(alias.__type_params__, get_args(tp), strict=False))
    return unaliased(with_types(alias.__value__, typevars))


def with_types(hint: Any, typevars: Mapping[Any, Any]) -> Any:
    """Return `hint` with those of its type variables replaced that `typevars` has a type for."""
    if isinstance(hint, TypeVar):
        return typevars.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ())
    if (isinstance(hint, type) and not get_args(hint)) or not parameters:
        return hint
    return hint[tuple(typevars.get(parameter, parameter) for parameter in parameters)]
