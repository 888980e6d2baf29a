"""The configuration of failure detection: how much it costs, and how quick it is."""

from __future__ import annotations

import math

import msgspec

from ...errors import InvalidConfiguration
from .phi import PhiConfig

__all__ = ["DetectionConfig"]


class DetectionConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The periods and bounds of failure detection."""

    period_s: float = 0.5
    """How often a node sends heartbeats and probes one other."""
    timeout_s: float = 0.2
    """How long to wait for the answer to a probe before asking helpers to probe as well."""
    watchers: int = 3
    """The number of nodes that each node sends its heartbeats to."""
    helpers: int = 3
    """The number of nodes that are asked to probe a node that has not answered."""
    silent_probes: int = 3
    """The number of probes in a row that may get no message, neither from the target nor from a helper,
    before the target is suspected: the fault may be on this side. It is 1 where there are no helpers."""
    phi: float = 8.0
    """A node is probed out of turn when its silence reaches this φ."""
    max_rumors: int = 16
    """The number of rumors in one message. With 8, a thousand nodes that lose a tenth of their messages raise
    more suspicions than they can pass on, and other rumors wait for many periods."""
    max_loads: int = 4
    """The number of loads in one message, besides that of the sender."""
    spread: float = 4.0
    """Each node passes a rumor on `spread * log10(members)` times."""
    suspicion: float = 4.0
    """A suspicion with enough confirmations lasts `suspicion * max(1, log10(members))` periods."""
    patience: float = 6.0
    """A suspicion without a confirmation lasts this many times longer."""
    confirmations: int = 3
    """The number of confirmations that are enough."""
    max_health: int = 8
    """The greatest health score, where 0 is healthy. Timeouts are `1 + score` times as long."""
    forget_s: float = 60.0
    """How long a dead node that is no member any more is remembered, so that no late rumor revives it."""
    max_members: int = 20_000

    def __post_init__(self) -> None:
        if not 0.01 <= self.period_s <= 3600:
            raise InvalidConfiguration(f"period_s must be between 0.01 and 3600 seconds, not {self.period_s}")
        if not 0 < self.timeout_s < self.period_s:
            raise InvalidConfiguration(f"timeout_s must lie between 0 and period_s, not {self.timeout_s}")
        for name, least, most in (
            ("watchers", 0, 16),
            ("helpers", 0, 16),
            ("silent_probes", 0, 16),
            ("max_rumors", 1, 32),
            ("max_loads", 0, 32),
            ("confirmations", 0, 16),
            ("max_health", 0, 64),
            ("max_members", 1, 1_000_000),
        ):
            if not least <= getattr(self, name) <= most:
                raise InvalidConfiguration(
                    f"{name} must be from {least} to {most}, not {getattr(self, name)}"
                )
        if (
            not 0.5 <= self.phi <= 100
            or self.spread < 1
            or self.suspicion < 1
            or self.patience < 1
            or self.forget_s < 0
        ):
            raise InvalidConfiguration(
                f"0.5 <= phi <= 100, spread, suspicion and patience >= 1 must hold: not {self}"
            )

    @classmethod
    def every(cls, period_s: float) -> DetectionConfig:
        """Return the defaults, scaled to another period."""
        try:
            return cls(period_s=period_s, timeout_s=0.4 * period_s)
        except InvalidConfiguration as error:
            raise InvalidConfiguration(f"gossip_s: {error.message}", hint="0 turns it off") from error

    @property
    def heartbeats(self) -> PhiConfig:
        """The configuration of φ for these periods."""
        period_s = self.period_s
        return PhiConfig(expected_s=period_s, least_deviation_s=period_s / 5, longest_s=8 * period_s)

    def repeats(self, members: int) -> int:
        """Return how often a node passes on one rumor, in a cluster of that many members."""
        return math.ceil(self.spread * math.log10(members + 1))

    def suspicion_s(self, members: int) -> tuple[float, float]:
        """Return how long a suspicion lasts at least and at most."""
        least_s = self.suspicion * max(1.0, math.log10(max(members, 1))) * self.period_s
        return least_s, least_s * self.patience
