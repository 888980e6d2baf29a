"""How many calls may be under way at once: a fixed number, or learned from latency. No I/O: time is an input.

`AdaptiveLimit` follows the gradient of the latency, as Netflix's concurrency-limits and TCP Vegas do (Brakmo
and Peterson, 1995): it compares the present latency with the latency without load. While both are alike the
limit grows; when calls get slower it shrinks in proportion.

The latency without load cannot be measured under load. So every `probe_every_s` the limit is halved for two
samples, as BBR does (Cardwell et al., 2016). If calls get clearly faster, they had been waiting for each
other, and the limit is halved again; otherwise their latency is the new latency without load.
"""

from __future__ import annotations

import enum
import math
from typing import Annotated

import msgspec

from coterie.lowlevel import Count, Range, check_fields

__all__ = ["AdaptiveLimit", "AdaptiveLimitConfig", "check_limit"]

_MAX_LIMIT = 1_000_000
_CLEARLY_FASTER = 0.75
"""With half as many under way, calls took at most this part of the time: they had been waiting."""
_FIRST_PROBE_AFTER = 10
"""How many samples come before the first probe."""


class _Phase(enum.Enum):
    NORMAL = 0
    DRAIN = 1
    MEASURE = 2


class AdaptiveLimitConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The bounds of an adaptive limit, and how quickly it moves."""

    initial: Annotated[int, Range("lowest", "highest")] = 32
    lowest: Annotated[int, Range(1, _MAX_LIMIT)] = 4
    highest: Annotated[int, Range(1, _MAX_LIMIT)] = 1024
    tolerance: Annotated[float, Range(1)] = 1.5
    """The limit shrinks when the latency is more than this many times that without load."""
    sample_s: Annotated[float, Range(above=0, most="probe_every_s")] = 0.1
    """A sample takes at least this time ..."""
    min_samples: Count = 10
    """... and has at least this many calls."""
    smoothing: Annotated[float, Range(above=0, most=1)] = 0.2
    """How far one sample moves the limit: 0 not at all, 1 all the way."""
    probe_every_s: Annotated[float, Range(above=0, most=math.inf)] = 30.0
    """How often the latency without load is measured."""
    backoff: Annotated[float, Range(above=0, below=1)] = 0.9
    """The factor for the limit after a sample in which a call was dropped or timed out."""

    def __post_init__(self) -> None:
        check_fields(self, "an adaptive limit")


def check_limit(limit: object) -> None:
    """Raise `InvalidConfiguration` unless `limit` is a fixed limit, an adaptive one, or None."""
    if not isinstance(limit, AdaptiveLimitConfig | None):
        Range(1, _MAX_LIMIT).whole("limit", limit)


class AdaptiveLimit:
    """Learns how many calls may be under way. Each call that `admit` lets through ends with one `release`."""

    __slots__ = (
        "_busiest",
        "_config",
        "_drained_at",
        "_dropped",
        "_exact",
        "_no_load_s",
        "_phase",
        "_probe_at",
        "_samples",
        "_since",
        "_sum_s",
        "limit",
        "under_way",
    )

    def __init__(self, config: AdaptiveLimitConfig | None = None, *, now: float = 0.0) -> None:
        self._config = config or AdaptiveLimitConfig()
        self.limit: int = self._config.initial
        self.under_way: int = 0
        self._exact = float(self.limit)
        self._no_load_s = math.inf
        self._phase = _Phase.NORMAL
        self._probe_at = now + _FIRST_PROBE_AFTER * self._config.sample_s
        self._drained_at = now
        self._begin(now)

    def _begin(self, now: float) -> None:
        self._since = now
        self._samples = 0
        self._sum_s = 0.0
        self._dropped = False
        self._busiest = self.under_way

    def admit(self) -> bool:
        """Return whether one more may be under way, and count it if so."""
        if self.under_way >= self.limit:
            return False
        self.under_way += 1
        self._busiest = max(self._busiest, self.under_way)
        return True

    def release(self, now: float, took_s: float | None, *, dropped: bool = False) -> None:
        """End a call that took `took_s`; None for a call that was cancelled or refused at once.

        `dropped` says that it timed out, or was refused by a service further down: a sure sign of overload.
        """
        self.under_way -= 1
        if dropped:
            self._dropped = True
        elif took_s is not None:
            self._samples += 1
            self._sum_s += took_s
        if now - self._since >= self._config.sample_s and (
            self._dropped or self._samples >= self._config.min_samples
        ):
            self._end_sample(now)

    def _end_sample(self, now: float) -> None:
        config = self._config
        if self._dropped:
            self._move(self._exact * config.backoff)
        else:
            took_s = self._sum_s / self._samples
            if self._phase is not _Phase.NORMAL:
                self._probe(now, took_s)
            elif now >= self._probe_at:
                self._no_load_s = took_s
                self._halve(now, took_s)
            else:
                self._follow(took_s)
        self._begin(now)

    def _follow(self, took_s: float) -> None:
        """Move the limit by what calls took in the last sample."""
        config = self._config
        self._no_load_s = min(self._no_load_s, took_s)
        acceptable_s = config.tolerance * self._no_load_s
        gradient = max(0.5, acceptable_s / took_s) if took_s > acceptable_s else 1.0
        if gradient == 1.0 and self._busiest * 2 < self._exact:
            return  # Too few calls were under way to say whether more would be too many.
        target = self._exact * gradient + math.sqrt(self._exact)
        self._move(self._exact + config.smoothing * (target - self._exact))

    def _probe(self, now: float, took_s: float) -> None:
        """Go on with a probe: wait until the calls from before it have ended, then measure."""
        if self._phase is _Phase.DRAIN:
            if now >= self._drained_at:
                self._phase = _Phase.MEASURE
            return
        faster = took_s < _CLEARLY_FASTER * self._no_load_s
        self._no_load_s = took_s
        if faster and self.limit > self._config.lowest:
            self._exact = float(self.limit)  # The old limit was too high.
            self._halve(now, took_s)
            return
        self._phase = _Phase.NORMAL
        self._probe_at = now + self._config.probe_every_s
        self._move(self._exact)

    def _halve(self, now: float, took_s: float) -> None:
        self._phase = _Phase.DRAIN
        self._drained_at = now + 2 * took_s
        self.limit = max(int(self._exact / 2), self._config.lowest)

    def _move(self, exact: float) -> None:
        self._exact = min(max(exact, self._config.lowest), self._config.highest)
        if self._phase is _Phase.NORMAL:
            self.limit = int(self._exact)
