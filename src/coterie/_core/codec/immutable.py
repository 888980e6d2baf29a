"""Detects immutable values, which can be shared without being copied."""

import enum
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import msgspec

ATOMS = frozenset({type(None), bool, int, float, str, bytes, datetime, date, time, timedelta, Decimal, UUID})


def is_immutable(value: object) -> bool:
    """Return whether a value is certainly immutable, including everything that it contains."""
    if type(value) in ATOMS or isinstance(value, enum.Enum):
        return True
    if isinstance(value, (tuple, frozenset)):
        return not getattr(value, "__dict__", None) and all(map(is_immutable, value))
    if type(value) is frozendict:
        return all(map(is_immutable, value.items()))
    if isinstance(value, msgspec.Struct):
        return value.__struct_config__.frozen and all(map(is_immutable, msgspec.structs.astuple(value)))
    is_frozen = getattr(getattr(type(value), "__dataclass_params__", None), "frozen", False)
    return is_frozen and hasattr(value, "__dict__") and all(map(is_immutable, vars(value).values()))
