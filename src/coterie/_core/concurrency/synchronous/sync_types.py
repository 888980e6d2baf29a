"""The types of `.sync`, such as `BlockingHandle[int]`. Type checkers read them from `sync_types.pyi`.

At run time these names are placeholders, which are useful only in annotations.
"""

from .blocking import blocking_type

__all__: list[str] = []

__getattr__ = blocking_type
