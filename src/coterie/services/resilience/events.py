"""The events that policies emit for metrics, the doctor and the application's listeners."""

import enum
import logging
from collections.abc import Callable, Sequence

import msgspec

from coterie._core.telemetry.metrics import Counter


class PolicyEventKind(enum.StrEnum):
    """The kind of action that a policy took."""

    ATTEMPT = "attempt"
    """An attempt starts. This includes the first attempt of a call."""
    RETRY = "retry"
    """A call is retried, because an attempt failed or the attempt's node is suspected to be dead."""
    BUDGET_SPENT = "budget_spent"
    """A failed attempt was not retried, because the retry budget was exhausted."""
    OPEN = "open"
    """A circuit breaker opened."""
    HALF_OPEN = "half_open"
    CLOSED = "closed"
    SHED = "shed"
    """A call was rejected because too many calls were in flight or queued."""
    LIMITED = "limited"
    """A call was rejected because it exceeded the rate limit."""
    FALLBACK = "fallback"
    """A call ran into an outage, and its fallback supplied the result."""


class PolicyEvent(msgspec.Struct, frozen=True):
    """One action that a policy took, such as retrying a call or opening a circuit breaker."""

    kind: PolicyEventKind
    name: str
    """The name of the protected call: `Service.method`, or the name of a guard."""
    target: str = ""
    """The address of the endpoint, if the event concerns a particular endpoint."""
    attempt: int = 0
    detail: str = ""


Listener = Callable[[PolicyEvent], None]


_log = logging.getLogger("coterie.services")

_TROUBLE = {PolicyEventKind.OPEN, PolicyEventKind.BUDGET_SPENT, PolicyEventKind.SHED}
_MAX_REMEMBERED = 200


class PolicyEvents:
    """Counts one node's policy events, tracks recent problems, and passes each event to `listeners`."""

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
        """Count an event and pass it to the listeners. This never raises."""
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
                _log.exception("a policy listener raised an exception for %s", event)

    def trouble(self, within_s: float) -> list[PolicyEvent]:
        """Return recent events for breakers that are still open, exhausted retry budgets and shed calls."""
        now = self._time()
        return [PolicyEvent(*key) for key, at in self._latest.items() if now - at < within_s]
