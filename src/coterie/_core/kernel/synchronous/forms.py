"""The types of `.sync`, such as `BlockingHandle[int]`. They are in `forms.pyi`, which type checkers read.

At run time, their names serve only in annotations.
"""

from __future__ import annotations

from types import GenericAlias

__all__ = ["blocking_form"]

blocking_form = property


def __getattr__(name: str) -> type:
    if not name.startswith("Blocking"):
        raise AttributeError(name)
    return type(name, (), {"__class_getitem__": classmethod(GenericAlias)})
