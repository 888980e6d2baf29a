"""`limited` with nodes that move the record of a key at once and do not notice each other."""

from typing import Any

from limited import app

from coterie._core.ports import store
from coterie.services.resilience import shared_rate

__all__ = ["app"]


def unchecked(puts: Any, deletes: Any, checks: Any) -> store.Commit:
    return store.Commit(puts, deletes)


shared_rate.Commit = unchecked  # type: ignore[attr-defined,assignment]
