"""Events of policies, for metrics, the doctor and the listeners of a program."""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable, Sequence

import msgspec

from coterie.lowlevel import Counter

__all__ = ["Listener", "PolicyEvent", "PolicyEventKind", "PolicyEvents"]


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


_log = logging.getLogger("coterie.services")

_TROUBLE = {PolicyEventKind.OPEN, PolicyEventKind.BUDGET_SPENT, PolicyEventKind.SHED}
_MAX_REMEMBERED = 200


class PolicyEvents:
    """Counts the events of one node, remembers recent trouble, and passes each event to `listeners`."""

    def __init__(self, listeners: Sequence[Listener], monotonic: Callable[[], float]) -> None:
        self.counter: Counter = Counter(
            "coterie_policy_events_total",
            "Events of policies: retry, open, shed and so on.",
            ("name", "event"),
        )
        self._listeners = listeners
        self._time = monotonic
        self._latest: dict[tuple[PolicyEventKind, str, str], float] = {}

    def emit(self, event: PolicyEvent) -> None:
        """Handle an event. This never raises."""
        if event.kind is not PolicyEventKind.ATTEMPT:
            self.counter.add((event.name, event.kind.value))
        if event.kind is PolicyEventKind.CLOSED:
            self._latest.pop((PolicyEventKind.OPEN, event.name, event.target), None)
        elif event.kind in _TROUBLE:
            self._latest[event.kind, event.name, event.target] = self._time()
            if len(self._latest) > _MAX_REMEMBERED:
                del self._latest[next(iter(self._latest))]
        for listener in self._listeners:
            try:
                listener(event)
            except Exception:  # noqa: BLE001 - a listener's bug must not fail the call
                _log.exception("a listener failed at %s", event)

    def trouble(self, within_s: float) -> list[PolicyEvent]:
        """Return the recent events of breakers that are still open, spent budgets and shed calls."""
        now = self._time()
        return [PolicyEvent(*key) for key, at in self._latest.items() if now - at < within_s]
