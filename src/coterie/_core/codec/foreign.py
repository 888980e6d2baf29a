"""Classes that msgspec does not know: paths, numpy's scalars, freezegun's times, and ORM objects.

No library is imported here. An application that has such a value has already imported its library.
"""

import ipaddress
import sys
from fractions import Fraction
from pathlib import PurePath
from typing import Any

ORM_HINT = "instead of an ORM object, pass or return its primary key"

PARSED_FROM_TEXT = (
    *(Fraction, complex, ipaddress.IPv4Address, ipaddress.IPv4Interface, ipaddress.IPv4Network),
    *(ipaddress.IPv6Address, ipaddress.IPv6Interface, ipaddress.IPv6Network),
)
"""The standard classes whose constructor reverses `str`."""

_NUMPY_KINDS: dict[str, type] = {"b": bool, "i": int, "u": int, "f": float, "S": bytes, "U": str}
"""The standard types of numpy's scalars, by `dtype.kind`. Times would lose their unit."""
_DJANGO_BASES = {"django.db.models.base.Model", "django.db.models.query.QuerySet"}


def unfrozen(cls: object) -> type | None:
    """Return `date` or `datetime` for the subclass that freezegun puts in its place, or else None.

    It also replaces those names in this package, so they cannot be imported here.
    """
    if not isinstance(cls, type) or cls.__module__ != "freezegun.api":
        return None
    base = cls.__bases__[0]
    return base if base.__module__ == "datetime" else None


def scalar_type(cls: object) -> type | None:
    """Return the standard type as which a path, a numpy scalar or a frozen time is sent, or else None."""
    if not isinstance(cls, type):
        return None
    if issubclass(cls, PurePath):
        return str
    if standard := unfrozen(cls):
        return standard
    numpy = sys.modules.get("numpy")
    # A `longdouble` would lose digits.
    if numpy is None or not issubclass(cls, numpy.generic) or cls is numpy.longdouble:
        return None
    if cls not in numpy.sctypeDict.values():  # An abstract class, such as `numpy.integer`, has no dtype.
        return None
    return _NUMPY_KINDS.get(numpy.dtype(cls).kind)


def to_scalar(value: Any) -> object:
    """Return the standard value for an instance of a class that has a `scalar_type`."""
    if standard := unfrozen(type(value)):
        _, state = value.__reduce_ex__(4)  # As for pickle, which keeps the zone and the fold.
        return standard(*state)
    return str(value) if isinstance(value, PurePath) else value.item()


def is_orm_class(cls: object) -> bool:
    """Return whether `cls` is a model or a query set of Django, or a mapped class of SQLAlchemy."""
    if not isinstance(cls, type):
        return False
    bases = {f"{each.__module__}.{each.__qualname__}" for each in cls.__mro__}
    return hasattr(cls, "__mapper__") or not bases.isdisjoint(_DJANGO_BASES)
