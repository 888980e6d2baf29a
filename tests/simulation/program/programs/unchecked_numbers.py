"""`coordinated:numbered` with blocks that are taken without a look at who was there meanwhile."""

from __future__ import annotations

from typing import Any

from coordinated import numbered as app

from coterie.ports import store
from coterie.state.coordination import sequence

__all__ = ["app"]


def unchecked(puts: Any, deletes: Any, checks: Any) -> store.Commit:
    return store.Commit(puts, deletes)


sequence.Commit = unchecked  # type: ignore[attr-defined,assignment]
