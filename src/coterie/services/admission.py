"""Admission control: how many calls to a service or a method one node handles concurrently.

`@service(app, limit=...)` limits a service, `set_defaults` limits every service that has no limit of its own,
and `@limit` limits a method. A call must pass both its method's limit and its service's limit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from coterie._core.ranges import check_choice

from .resilience import Priority, QueueConfig
from .spec import admission_of

__all__ = ["limit", "priority"]

F = TypeVar("F", bound=Callable[..., Any])


def limit(at_once: int, *, queue: QueueConfig | None = None) -> Callable[[F], F]:
    """Limit how many calls to a service method one node handles concurrently.

    Excess calls wait briefly in a bounded queue, which `queue` configures. Calls that do not fit or wait too
    long are rejected with `Overloaded`. The service's own limit, if it has one, also applies.
    """
    admission = admission_of("a method", at_once, queue)

    def decorate(function: F) -> F:
        function.__coterie_admission__ = admission  # type: ignore[attr-defined]
        return function

    return decorate


def priority(level: Priority) -> Callable[[F], F]:
    """Set the priority, from 0 (highest) to 3, of a method's calls while they queue for a limit."""
    check_choice("a priority", level, (0, 1, 2, 3))

    def decorate(function: F) -> F:
        function.__coterie_priority__ = level  # type: ignore[attr-defined]
        return function

    return decorate
