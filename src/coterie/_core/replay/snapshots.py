"""Copies a value as it is now, any number of times. This is `copy.deepcopy`, at the speed of `pickle`.

The bytes never leave this process. They hold no classes and functions, so those need not be importable.
"""

import io
import pickle
from collections.abc import Collection
from copy import deepcopy
from functools import lru_cache
from types import BuiltinFunctionType, CodeType, FunctionType
from typing import Any
from weakref import ref

from ..codec.descriptions import is_model
from ..codec.immutable import ATOMS

_NEVER_COPIED = (type, FunctionType, BuiltinFunctionType, CodeType, property, ref)


class Snapshot[T]:
    """The state of a value. Its copies refer to the objects in `shared`, instead of copying them."""

    def __init__(self, value: T, shared: Collection[object] = ()) -> None:
        self._shared = {id(each): each for each in shared}
        file = io.BytesIO()
        pickler = _Pickler(file, self._shared)
        pickler.dump(value)
        self._data = file.getvalue()
        self._aside = self._copied(pickler.aside)

    def copy(self) -> T:
        """Return a new copy."""
        value: T = _Unpickler(io.BytesIO(self._data), self._copied(self._aside)).load()
        return value

    def _copied(self, objects: list[object]) -> list[object]:
        memo = dict(self._shared)
        return [deepcopy(each, memo) for each in objects]


def _from_aside(_index: int) -> object:
    """Stands in the bytes for the function that `_Unpickler.find_class` returns."""


class _Pickler(pickle.Pickler):
    """Sets aside the objects that `deepcopy` treats in another way than `pickle` does."""

    def __init__(self, file: io.BytesIO, shared: Collection[int]) -> None:
        super().__init__(file)
        self.aside: list[object] = []
        self._shared = shared

    def reducer_override(self, obj: Any) -> Any:
        cls: Any = type(obj)
        if obj is _from_aside or not (_is_set_aside(cls) or id(obj) in self._shared):
            return NotImplemented
        self.aside.append(obj)
        return _from_aside, (len(self.aside) - 1,)


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, aside: list[object]) -> None:
        super().__init__(file)
        self._aside = aside

    def find_class(self, module: str, name: str, /) -> Any:
        return self._aside.__getitem__ if module == __name__ else super().find_class(module, name)


@lru_cache(maxsize=1024)
def _is_set_aside(cls: type) -> bool:
    if cls in ATOMS:
        return False
    own = getattr(cls, "__deepcopy__", None)
    is_pydantics = own is not None and is_model(cls) and own.__module__.startswith("pydantic.")
    return issubclass(cls, _NEVER_COPIED) or (own is not None and not is_pydantics)
