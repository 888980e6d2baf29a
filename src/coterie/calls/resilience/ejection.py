"""Which targets get no calls because they fail. No I/O: time is an input.

Each target has a circuit breaker. As in Envoy's outlier detection, only a part of the targets is ejected at
once, and none if too few are healthy: then the fault is elsewhere, and the healthy few would be overloaded.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Annotated

import msgspec

from ...ports.ranges import Range, Share, check_fields
from .balance import Target
from .breaker import Breaker, BreakerConfig, BreakerState

__all__ = ["Ejection", "EjectionConfig"]


class EjectionConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How many targets may be ejected at once."""

    most: Annotated[float, Range(0, 0.5)] = 0.5
    """The part of the targets that may be ejected, at most half and rounded down: one of three."""
    panic: Share = 0.3
    """If a smaller part of the targets than this has closed breakers, none is ejected."""

    def __post_init__(self) -> None:
        check_fields(self, "an ejection")


class Ejection:
    """The breakers of all targets of one service."""

    def __init__(self, breaker: BreakerConfig | None = None, config: EjectionConfig | None = None) -> None:
        self._breaker = breaker or BreakerConfig()
        self._config = config or EjectionConfig()
        self._breakers: dict[str, Breaker] = {}
        self.troubled: int = 0
        """How many breakers are not closed. While this is 0, `admitted` costs nothing."""

    def of(self, address: str) -> Breaker:
        """Return the breaker of a target."""
        breaker = self._breakers.get(address)
        if breaker is None:
            breaker = self._breakers[address] = Breaker(self._breaker)
        return breaker

    def retain(self, addresses: Iterable[str]) -> None:
        """Forget targets that are gone."""
        known = set(addresses)
        self._breakers = {address: b for address, b in self._breakers.items() if address in known}
        self._count()

    def record(
        self, address: str, now: float, *, failed: bool, took_s: float, breaker: Breaker | None = None
    ) -> BreakerState | None:
        """Count a call that ended; return the new state of the target's breaker if it changed.

        `breaker` is the one that the call began with, if the target may have gone meanwhile.
        """
        breaker = breaker or self.of(address)
        changed = breaker.record(now, failed=failed, took_s=took_s)
        if changed is not None:
            self._count()
        return changed

    def admitted(self, targets: Sequence[Target], now: float) -> Sequence[Target]:
        """Return the targets that may be called. Empty only if `targets` is."""
        if not self.troubled:
            return targets
        closed = [t for t in targets if self.of(t.address).state is BreakerState.CLOSED]
        if len(closed) < self._config.panic * len(targets):
            return targets
        shut = [t for t in targets if not self.of(t.address).would_admit(now)]
        # If not all of them may be ejected, keep those whose next probe is due first.
        shut.sort(key=lambda target: self.of(target.address).wait_s(now), reverse=True)
        ejected = {target.address for target in shut[: int(self._config.most * len(targets))]}
        return [target for target in targets if target.address not in ejected]

    def _count(self) -> None:
        self.troubled = sum(b.state is not BreakerState.CLOSED for b in self._breakers.values())
