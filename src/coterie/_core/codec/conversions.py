"""Classes whose instances are stored as values of another type: the user's, numpy's arrays, and our own."""

import dataclasses
import enum
import io
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, TypeForm, get_origin

import msgspec

from ..errors import InvalidConfiguration, TooLarge

_MAX_ARRAY_BYTES = 64 * 1024 * 1024


class Portable:
    """Base for Coterie's own classes whose instances are sent and stored as values of a standard type."""

    __slots__ = ()

    def __portable__(self) -> object:
        """Return the standard value that represents this object."""
        raise NotImplementedError

    @classmethod
    def __portable_type__(cls) -> Any:
        """Return the type of the value that `__portable__` returns."""
        raise NotImplementedError

    @classmethod
    def __from_portable__(cls, plain: Any) -> object:
        """Rebuild an instance from a value that `__portable__` returned."""
        raise NotImplementedError


class Conversion(NamedTuple):
    """How the instances of `cls` become values of the type `stored`, and back."""

    cls: type
    stored: Any
    dump: Callable[[Any], object]
    load: Callable[[Any], object]
    is_exact: bool = False
    """Whether `load` is known to restore all that `dump` was given."""

    @property
    def name(self) -> str:
        """The name by which a value under `Any` refers to the class."""
        return f"{self.cls.__module__}:{self.cls.__qualname__}"


_BY_CLASS: dict[type, Conversion] = {}
_BY_NAME: dict[str, Conversion] = {}


def store_as[T, S](
    cls: type[T], stored: TypeForm[S], *, dump: Callable[[T], S], load: Callable[[S], T]
) -> None:
    """Declare how the instances of a class are stored and sent, in all apps of this process.

        store_as(ObjectId, str, dump=str, load=ObjectId)

    Call it before any declaration names the class. Each write checks that `load` restores the value.

    Args:
        cls: A class that Coterie cannot store by its fields. Its subclasses need their own declarations.
        stored: The type that stands for it in the engine and in JSON, such as `str` or a dataclass.
        dump: Converts an instance to that type.
        load: Converts it back. It may raise `ValueError` for a value that is invalid.

    Raises:
        InvalidConfiguration: Coterie already stores the class by itself.
    """
    if not (isinstance(cls, type) and callable(dump) and callable(load)):  # type: ignore[redundant-expr]
        raise InvalidConfiguration(
            f"store_as requires a class and two functions, got {cls!r}, {dump!r} and {load!r}",
            hint="write store_as(ObjectId, str, dump=str, load=ObjectId)",
        )
    if _has_a_form(cls):
        raise InvalidConfiguration(
            f"store_as cannot change how a {cls.__qualname__} is stored, because it already has a form",
            hint="annotate values with the class itself",
        )
    _register(Conversion(cls, stored, dump, load))


def _has_a_form(cls: type) -> bool:
    if dataclasses.is_dataclass(cls) or issubclass(cls, (enum.Enum, msgspec.Struct, Portable)):
        return True
    is_custom = isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType)
    return not is_custom or hasattr(cls, "__pydantic_fields__")


def _register(conversion: Conversion) -> None:
    _BY_CLASS[conversion.cls] = conversion
    _BY_NAME[conversion.name] = conversion


def conversion_of(tp: object) -> Conversion | None:
    """Return the conversion of a class, if it has one."""
    cls = get_origin(tp) or tp
    if not isinstance(cls, type):
        return None
    if issubclass(cls, Portable):
        return Conversion(
            cls, cls.__portable_type__(), cls.__portable__, cls.__from_portable__, is_exact=True
        )
    if cls not in _BY_CLASS and cls.__module__ == "numpy":
        _register_arrays()
    return _BY_CLASS.get(cls)


def conversion_named(name: str) -> Conversion | None:
    """Return the conversion of a class by its name. The class may have moved, if no other has its name."""
    if name == "numpy:ndarray":
        _register_arrays()
    if name in _BY_NAME:
        return _BY_NAME[name]
    moved = [each for each in _BY_NAME.values() if each.cls.__qualname__ == name.partition(":")[2]]
    return moved[0] if len(moved) == 1 else None


def portable_type(tp: object) -> Any:
    """Return the standard type that represents `tp`, or None if `tp` has no conversion."""
    conversion = conversion_of(tp)
    return None if conversion is None else conversion.stored


def _register_arrays() -> None:
    """Store numpy's arrays in its own file format, which keeps their shape and their `dtype`."""
    try:
        import numpy as np
    except ModuleNotFoundError:
        return
    if np.ndarray not in _BY_CLASS:
        _register(Conversion(np.ndarray, bytes, _dump_array, _load_array, is_exact=True))


def _dump_array(array: Any) -> bytes:
    if array.nbytes > _MAX_ARRAY_BYTES:
        raise TooLarge(f"the array has {array.nbytes >> 20} MiB; the limit is {_MAX_ARRAY_BYTES >> 20} MiB")
    if array.dtype.hasobject:
        raise TypeError(f"an array of dtype {array.dtype} cannot be stored; convert it with tolist()")
    file = io.BytesIO()
    sys.modules["numpy"].lib.format.write_array(file, array, allow_pickle=False)
    return file.getvalue()


def _load_array(data: bytes) -> object:
    try:
        return sys.modules["numpy"].lib.format.read_array(io.BytesIO(data), allow_pickle=False)
    except Exception as error:  # A malformed header raises many kinds, including `MemoryError`.
        raise ValueError(f"not an array in numpy's format: {error}") from error
