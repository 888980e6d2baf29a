"""Limits of a node: how many calls to a service, and to a method, it answers at the same time.

`@service(app, limit=...)` limits a service, `set_defaults` each service without a limit of its own, and
`@limit` a method. A call must pass the limit of its method and that of its service.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from coterie.lowlevel import check_choice

from .resilience import Priority, QueueConfig
from .spec import admission_of

__all__ = ["limit", "priority"]

F = TypeVar("F", bound=Callable[..., Any])


def limit(at_once: int, *, queue: QueueConfig | None = None) -> Callable[[F], F]:
    """Limit how many calls to a service's method one node answers at once.

    Some further calls wait for a moment, as `queue` says, and all others are refused (`Overloaded`). The
    limit of the service, if it has one, applies as well.
    """
    admission = admission_of("a method", at_once, queue)

    def decorate(function: F) -> F:
        function.__coterie_admission__ = admission  # type: ignore[attr-defined]
        return function

    return decorate


def priority(level: Priority) -> Callable[[F], F]:
    """Set the priority of a service's method, from 0 (first) to 3, for calls that wait for a limit."""
    check_choice("a priority", level, (0, 1, 2, 3))

    def decorate(function: F) -> F:
        function.__coterie_priority__ = level  # type: ignore[attr-defined]
        return function

    return decorate
