"""The types of `.sync`, such as `BlockingEventualMap[Flag]`. Type checkers read them from `forms.pyi`.

At run time, their names serve only in annotations.
"""

from __future__ import annotations

from coterie.lowlevel import blocking_type

__all__: list[str] = []

__getattr__ = blocking_type
