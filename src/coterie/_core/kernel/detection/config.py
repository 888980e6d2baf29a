"""The configuration of failure detection: how much it costs, and how quick it is."""

from __future__ import annotations

import math
from typing import Annotated

import msgspec

from ...ports.ranges import Range, Seconds, check_fields
from .phi import PhiConfig

__all__ = ["DetectionConfig"]


class DetectionConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The periods and bounds of failure detection."""

    period_s: Annotated[float, Range(0.01, 3600)] = 0.5
    """How often a node sends heartbeats and probes one other."""
    timeout_s: Annotated[float, Range(above=0, below="period_s")] = 0.2
    """How long to wait for the answer to a probe before asking helpers to probe as well."""
    watchers: Annotated[int, Range(0, 16)] = 3
    """The number of nodes that each node sends its heartbeats to."""
    helpers: Annotated[int, Range(0, 16)] = 3
    """The number of nodes that are asked to probe a node that has not answered."""
    silent_probes: Annotated[int, Range(0, 16)] = 3
    """The number of probes in a row that may get no message, neither from the target nor from a helper,
    before the target is suspected: the fault may be on this side. It is 1 where there are no helpers."""
    phi: Annotated[float, Range(0.5, 100)] = 8.0
    """A node is probed out of turn when its silence reaches this φ."""
    max_rumors: Annotated[int, Range(1, 32)] = 16
    """The number of rumors in one message. With 8, a thousand nodes that lose a tenth of their messages raise
    more suspicions than they can pass on, and other rumors wait for many periods."""
    max_loads: Annotated[int, Range(0, 32)] = 4
    """The number of loads in one message, besides that of the sender."""
    spread: Annotated[float, Range(1)] = 4.0
    """Each node passes a rumor on `spread * log10(members)` times."""
    suspicion: Annotated[float, Range(1)] = 4.0
    """A suspicion with enough confirmations lasts `suspicion * max(1, log10(members))` periods."""
    patience: Annotated[float, Range(1)] = 6.0
    """A suspicion without a confirmation lasts this many times longer."""
    confirmations: Annotated[int, Range(0, 16)] = 3
    """The number of confirmations that are enough."""
    max_health: Annotated[int, Range(0, 64)] = 8
    """The greatest health score, where 0 is healthy. Timeouts are `1 + score` times as long."""
    forget_s: Seconds = 60.0
    """How long a dead node that is no longer a member is remembered, so that no late rumor revives it."""
    max_members: Annotated[int, Range(1, 1_000_000)] = 20_000

    def __post_init__(self) -> None:
        check_fields(self)

    @classmethod
    def every(cls, period_s: float) -> DetectionConfig:
        """Return the defaults, scaled to another period."""
        return cls(period_s=period_s, timeout_s=0.4 * period_s)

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
