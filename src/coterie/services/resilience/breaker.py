"""Circuit breakers stop calls to a failing endpoint until it recovers. No I/O: time is an input.

    CLOSED     errors or slow calls reach their ratio        -> OPEN
    OPEN       the open period is over, and a call arrives   -> HALF_OPEN, that call is a probe
    HALF_OPEN  `probes` calls in a row succeed               -> CLOSED
    HALF_OPEN  a probe fails, or is slow                     -> OPEN, for twice as long
    HALF_OPEN  no probe has finished for `longest_open_s`    -> HALF_OPEN, with new probes

Source: Nygard, "Release It!" (2007). The sliding window and the ratio of slow calls follow resilience4j's
documentation.
"""

import enum
import math
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated

import msgspec

from coterie._core.ranges import Count, Range, Timeout, check_fields, in_seconds

_SLICES = 10
_ROUNDING_S = 1e-6


class BreakerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Configures when a circuit breaker opens, and for how long."""

    error_ratio: Annotated[float, Range(above=0, most=1)] = 0.5
    """The breaker opens when at least this fraction of the calls in the window failed."""
    slow_ratio: Annotated[float, Range(above=0, most=1)] = 1.0
    """The breaker opens when at least this fraction of the calls in the window took longer than `slow_s`."""
    slow_s: Annotated[float, Range(above=0, most=math.inf)] = 5.0
    window_s: Timeout = 10.0
    min_calls: Count = 10
    """With fewer calls in the window, the breaker stays closed: two failures out of three prove little."""
    open_s: Annotated[float, Range(above=0, most="longest_open_s")] = 1.0
    """How long the breaker stays open at first. The period doubles each time a probe fails."""
    longest_open_s: Annotated[float, Range(above=0, most=math.inf)] = 30.0
    probes: Count = 2
    """How many probe calls must succeed in a row to close the breaker. This many may run concurrently."""

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self,
            *,
            error_ratio: float = ...,
            slow_ratio: float = ...,
            slow_s: float | timedelta = ...,
            window_s: float | timedelta = ...,
            min_calls: int = ...,
            open_s: float | timedelta = ...,
            longest_open_s: float | timedelta = ...,
            probes: int = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        check_fields(self, "a breaker")


class OutcomeWindow:
    """Counts calls, failures and slow calls over the last `window_s` seconds, in ten slices."""

    __slots__ = ("_calls", "_current", "_failed", "_slice_s", "_slow", "calls", "failed", "slow")

    def __init__(self, window_s: float) -> None:
        self._slice_s = window_s / _SLICES
        self._current = 0
        self.clear()

    def clear(self) -> None:
        """Set all counts to 0."""
        self._calls = [0] * _SLICES
        self._failed = [0] * _SLICES
        self._slow = [0] * _SLICES
        self.calls: int = 0
        self.failed: int = 0
        self.slow: int = 0

    def add(self, now: float, *, failed: bool = False, slow: bool = False, calls: int = 1) -> None:
        """Count `calls` calls that finished at `now`, all with the same outcome."""
        current = int(now / self._slice_s)
        if current != self._current:
            self._advance(current)
        index = current % _SLICES
        self._calls[index] += calls
        self.calls += calls
        if failed:
            self._failed[index] += calls
            self.failed += calls
        if slow:
            self._slow[index] += calls
            self.slow += calls

    def _advance(self, current: int) -> None:
        passed = current - self._current
        if passed < 0 or passed >= _SLICES:
            self.clear()
        else:
            for each in range(self._current + 1, current + 1):
                index = each % _SLICES
                self.calls -= self._calls[index]
                self.failed -= self._failed[index]
                self.slow -= self._slow[index]
                self._calls[index] = self._failed[index] = self._slow[index] = 0
        self._current = current


class BreakerState(enum.StrEnum):
    """The state of a circuit breaker, which decides whether the next call is allowed."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half_open"


class Breaker:
    """The circuit breaker of one endpoint.

    For each call that `admit` allows, the caller must call either `record` or `forget` exactly once.
    """

    __slots__ = (
        "_config",
        "_open_s",
        "_opened_until",
        "_probing",
        "_probing_since",
        "_slow_s",
        "_succeeded",
        "state",
        "window",
    )

    def __init__(self, config: BreakerConfig | None = None) -> None:
        self._config = config or BreakerConfig()
        self._slow_s = self._config.slow_s
        self.window: OutcomeWindow = OutcomeWindow(self._config.window_s)
        self.state: BreakerState = BreakerState.CLOSED
        self._open_s = self._config.open_s
        self._opened_until = 0.0
        self._probing = 0
        self._probing_since = 0.0
        self._succeeded = 0

    def would_admit(self, now: float) -> bool:
        """Return whether `admit` would allow a call, without changing the breaker's state."""
        if self.state is BreakerState.CLOSED:
            return True
        if self.state is BreakerState.OPEN:
            return now >= self._opened_until
        # A probe whose result was never recorded must not block the endpoint forever.
        overdue = now >= self._probing_since + self._config.longest_open_s
        return self._probing < self._config.probes or overdue

    def admit(self, now: float) -> bool:
        """Return whether a call may be made now."""
        if self.state is BreakerState.CLOSED:
            return True
        if not self.would_admit(now):
            return False
        if self.state is BreakerState.OPEN or self._probing >= self._config.probes:
            self.state = BreakerState.HALF_OPEN
            self._probing = self._succeeded = 0
            self._probing_since = now
        self._probing += 1
        return True

    def wait_s(self, now: float) -> float:
        """Return how many more seconds the breaker stays open, or 0 if it is not open."""
        if self.state is BreakerState.OPEN:
            return max(self._opened_until - now, 0.0)
        return 0.0

    def record(self, now: float, *, failed: bool, took_s: float | timedelta) -> BreakerState | None:
        """Count a finished call, and return the breaker's new state if the state changed.

        Set `failed` only for failures of the endpoint. For cancelled calls and the caller's own errors, use
        `forget` instead.
        """
        took_s = in_seconds(took_s)
        slow = took_s > self._slow_s
        if self.state is BreakerState.CLOSED:
            window = self.window
            window.add(now, failed=failed, slow=slow)
            if not failed and not slow:
                return None
            config = self._config
            calls = window.calls
            if calls >= config.min_calls and (
                window.failed >= config.error_ratio * calls or window.slow >= config.slow_ratio * calls
            ):
                return self._open(now, config.open_s)
            return None
        if self.state is BreakerState.OPEN or now - took_s < self._probing_since - _ROUNDING_S:
            return None  # The call started before the breaker opened, so it is not a probe.
        self._probing = max(self._probing - 1, 0)
        if failed or slow:
            return self._open(now, min(self._open_s * 2, self._config.longest_open_s))
        self._succeeded += 1
        if self._succeeded < self._config.probes:
            return None
        self.window.clear()
        self.state = BreakerState.CLOSED
        return self.state

    def succeeded(self, now: float, calls: int) -> None:
        """Count a batch of fast calls that succeeded recently, while the breaker was closed."""
        if self.state is BreakerState.CLOSED:
            self.window.add(now, calls=calls)

    def forget(self, now: float, *, took_s: float | timedelta) -> None:
        """Discard an admitted call whose outcome says nothing about the endpoint's health."""
        took_s = in_seconds(took_s)
        if self.state is BreakerState.HALF_OPEN and now - took_s >= self._probing_since - _ROUNDING_S:
            self._probing = max(self._probing - 1, 0)

    def _open(self, now: float, open_s: float) -> BreakerState:
        self._open_s = open_s
        self._opened_until = now + open_s
        self.state = BreakerState.OPEN
        return self.state
