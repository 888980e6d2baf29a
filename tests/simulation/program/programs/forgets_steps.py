"""`counters:booked` with journals that neither find records nor mind them: each run does all steps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from counters import booked as app

from coterie.kernel.execution import Journal, Owner

__all__ = ["app"]


async def read(self: Journal) -> Mapping[str, Any]:
    return {}


def conditions(self: Journal, key: str) -> Owner:
    return self.owner


Journal.read = read  # type: ignore[method-assign]
Journal.conditions = conditions  # type: ignore[method-assign]
