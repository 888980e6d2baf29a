"""The metrics of service calls: counts, errors, durations and concurrency limits."""

from collections.abc import Iterator, Mapping

from coterie import errors
from coterie._core.telemetry.metrics import Family, counters, gauges
from coterie._core.telemetry.red import Meter, Reading, WorkKind

from ..resilience import Limiter

CALLS: WorkKind = WorkKind(
    name="method",
    title="Calls",
    labels=("service", "method"),
    count=("coterie_calls_total", "Calls that the node has answered or refused."),
    errors=("coterie_call_errors_total", "Calls that failed with a server error."),
    duration=("coterie_call_duration_seconds", "How long methods took to answer."),
)
PEER_CALLS: WorkKind = WorkKind(
    name="peer",
    labels=("service", "peer"),
    count=("coterie_peer_calls_total", "Attempts to call another node."),
    errors=("coterie_peer_errors_total", "Attempts that failed because of the called node."),
    duration=("coterie_peer_duration_seconds", "How long attempts took; no buckets."),
    buckets_s=(),  # Only the mean, because the number of these series grows with the square of the nodes.
)

FAULTS = {"internal"} | {
    error.code
    for error in (
        errors.CorruptData,
        errors.DeadlineExceeded,
        errors.HeuristicOutcome,
        errors.InvalidConfiguration,
        errors.NotRunning,
        errors.Overloaded,
        errors.Parked,
        errors.ProtocolError,
        errors.RemoteError,
        errors.Unavailable,
        errors.Unsupported,
    )
}
"""The error codes that count as server errors. Declared errors and invalid arguments do not."""


class MethodStatistics(Meter):
    """The counts and durations of one method's calls since the node started."""

    __slots__ = ("_refused", "began", "failures")
    count: int
    errors: int

    def __init__(self) -> None:
        super().__init__(CALLS)
        self.began: int = 0
        """The number of calls that have started, including those still in flight."""
        self.failures: dict[str, int] = {}
        self._refused = 0

    @property
    def pending(self) -> int:
        """The number of calls in flight."""
        return self.began - sum(self.counts)

    def failed(self, code: str) -> None:
        """Count a failed call under its error code."""
        self.failures[code] = self.failures.get(code, 0) + 1
        if code in FAULTS:
            self.errors += 1

    def refused(self, code: str) -> None:
        """Count a call that was rejected before the method ran."""
        self._refused += 1
        self.failed(code)

    def reading(self, pending: int = 0) -> Reading:
        self.count = sum(self.counts) + self._refused  # Derived here, to save each call an addition.
        return super().reading(pending)


def call_families(
    methods: Mapping[str, MethodStatistics], limiters: Mapping[str, Limiter]
) -> Iterator[Family]:
    """Yield the metrics for failed calls, calls in flight and concurrency limits."""
    yield counters(
        "coterie_calls_failed_total",
        "Calls that ended with any error, declared ones included.",
        ("method", "code"),
        {(name, code): count for name, each in methods.items() for code, count in each.failures.items()},
    )
    yield gauges(
        "coterie_calls_pending",
        "Calls in flight.",
        ("method",),
        {(name,): each.pending for name, each in methods.items()},
    )
    if limiters:
        yield gauges(
            "coterie_service_limit",
            "How many calls to a service, or a method, this node answers at once.",
            ("service",),
            {(name,): each.limit for name, each in limiters.items()},
        )
        yield gauges(
            "coterie_service_waiting",
            "Calls that wait for the limit of their service or method.",
            ("service",),
            {(name,): each.waiting for name, each in limiters.items()},
        )
