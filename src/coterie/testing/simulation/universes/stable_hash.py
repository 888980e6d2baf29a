"""Makes object hashes the same on every machine, so that sets are iterated in the same order.

Python hashes most objects by their address, which depends on all that the interpreter has done before, down
to the length of the working directory's name. `install` lets it count them instead. That must happen before
other modules are imported, since the hash of an object must not change. So this module imports little.
"""

import ctypes
import gc
import importlib
import types
import weakref
from collections.abc import Callable

_FIRST = 1 << 40
"""The value to which the counter that assigns object hashes is reset when a simulation starts.

It exceeds all hashes that were assigned before, and is a multiple of any set's table size.
"""
_TP_HASH = 15 * ctypes.sizeof(ctypes.c_void_p)
"""The byte offset of `tp_hash` in CPython's `PyTypeObject`."""


class _Reference(weakref.ref):  # type: ignore[type-arg]
    __slots__ = ("address",)
    address: int


_numbers: dict[int, tuple[int, object]] = {}
"""Maps an object's `id()` to its assigned hash and a reference to the object."""
_count = [0]
_kept: list[object] = []


def _forget(reference: _Reference) -> None:
    _numbers.pop(reference.address, None)


def _hash(thing: object) -> int:
    address = id(thing)
    known = _numbers.get(address)
    if known is not None:
        return known[0]
    _count[0] = number = _count[0] + 1
    reference: object
    try:
        reference = _Reference(thing, _forget)
        reference.address = address
    except TypeError:
        reference = thing  # It is never freed, so that no other object gets its address.
    _numbers[address] = number, reference
    return number


def _hash_method(method: types.MethodType) -> int:
    return _hash(method.__self__) * 31 + _hash(method.__func__)


def install() -> None:
    """Replace address-based hashes with a counter, for functions, methods, futures and new classes."""
    attributes = gc.get_referents(object.__dict__)[0]
    attributes["__hash__"] = _hash
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(object))
    _set_hash(types.FunctionType, _hash)
    _set_hash(types.MethodType, _hash_method)
    # Only now: asyncio imports modules that use functions as keys.
    _set_hash(importlib.import_module("asyncio").Future, _hash)


def _set_hash(kind: type, function: Callable[..., int]) -> None:
    callback = ctypes.PYFUNCTYPE(ctypes.c_ssize_t, ctypes.py_object)(function)
    _kept.append(callback)
    ctypes.c_void_p.from_address(id(kind) + _TP_HASH).value = ctypes.cast(callback, ctypes.c_void_p).value


def restart() -> None:
    """Reset the hash counter at the start of a simulation, so that every run assigns the same hashes."""
    if _count[0]:
        _count[0] = _FIRST
