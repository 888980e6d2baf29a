"""`CheckedClock`: timestamps for writes, corrected if this machine's clock is far off. No I/O."""

import logging

from coterie._core.ports.clock import Clock

_log = logging.getLogger("coterie.replication")

MAX_SKEW_S = 10.0


class CheckedClock:
    """This machine's clock, or the cluster's clock if the two differ by more than `MAX_SKEW_S`.

    The cluster's clock is stored as its *origin*: its time when this machine booted. The origin stays valid
    when this machine's clock is set, so such a jump is noticed at once.
    """

    def __init__(self, clock: Clock) -> None:
        self.doubt_s: float = 0.0
        """The clock's uncertainty: how many seconds the true time may be ahead of `now`."""
        self._clock = clock
        self._origin: float | None = None
        self._reported = False

    @property
    def skew_s(self) -> float:
        """How far this machine's clock is ahead of the cluster; 0 while it is within the limit."""
        if self._origin is None:
            return 0
        skew_s = self._own_origin() - self._origin
        return skew_s if abs(skew_s) > MAX_SKEW_S else 0

    def now(self) -> float:
        """Return seconds since 1970."""
        return self._clock.time() - self.skew_s

    def after(self, seconds: float) -> float:
        """Return a deadline that does not come before `seconds` have passed, whichever clock is right."""
        return self.now() + self.doubt_s + seconds

    def follow(self, time_s: float, doubt_s: float = 0.0) -> None:
        """Set the reference time, from the cluster's clock or from a node that has just responded."""
        self._origin = time_s - self._clock.boottime()
        self.doubt_s = doubt_s
        self._report()

    def _own_origin(self) -> float:
        return self._clock.time() - self._clock.boottime()

    def _report(self) -> None:
        skew_s = self.skew_s
        if skew_s and not self._reported:
            _log.error(
                "this machine's clock is %s s %s the cluster, so writes use the cluster's time: check NTP",
                f"{abs(skew_s):,.0f}",
                "ahead of" if skew_s > 0 else "behind",
            )
        elif self._reported and not skew_s:
            _log.info("this machine's clock agrees with the cluster again")
        self._reported = bool(skew_s)
