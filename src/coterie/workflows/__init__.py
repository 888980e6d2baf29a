"""Workflows: functions that run to completion even if nodes die, and undo their steps if they fail.

A run is an execution whose body is replayed from its journal. The body only says what to do: steps, which are
recorded, and waits.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .api import *
else:
    from ..loading import names_of

    __getattr__ = names_of(f"{__name__}.api")
