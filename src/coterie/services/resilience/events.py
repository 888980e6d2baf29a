"""Events of policies, for telemetry and tests. None is built if there is no listener."""

from __future__ import annotations

import enum
from collections.abc import Callable

import msgspec

__all__ = ["Listener", "PolicyEvent", "PolicyEventKind"]


class PolicyEventKind(enum.StrEnum):
    """What a policy did."""

    ATTEMPT = "attempt"
    """An attempt begins, the first one or a later one."""
    RETRY = "retry"
    """An attempt is repeated, because it failed or its node is suspected to be dead."""
    BUDGET_SPENT = "budget_spent"
    """A failed attempt would have been repeated, but the budget was spent."""
    OPEN = "open"
    """A breaker opened."""
    HALF_OPEN = "half_open"
    CLOSED = "closed"
    SHED = "shed"
    """A call was refused because too many were under way or waited."""
    LIMITED = "limited"
    """A call was refused because its rate was used up."""
    FALLBACK = "fallback"
    """A call has met an outage, and its fallback has answered."""


class PolicyEvent(msgspec.Struct, frozen=True):
    """One thing that a policy did."""

    kind: PolicyEventKind
    name: str
    """What the policy protects: `Service.method`, or the name of a guard."""
    target: str = ""
    """The address of the endpoint, if the event is about one."""
    attempt: int = 0
    detail: str = ""


Listener = Callable[[PolicyEvent], None]
