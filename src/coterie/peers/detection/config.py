"""The settings of failure detection, which trade network traffic against detection speed."""

import math
from typing import Annotated

import msgspec

from coterie._core.ranges import Range, Seconds, check_fields

from .phi import PhiConfig


class DetectionConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The intervals and limits of failure detection."""

    period_s: Annotated[float, Range(0.01, 3600)] = 0.5
    """How often a node sends heartbeats and probes one other node."""
    timeout_s: Annotated[float, Range(above=0, below="period_s")] = 0.2
    """How long to wait for the response to a probe before asking helpers to probe as well."""
    watchers: Annotated[int, Range(0, 16)] = 3
    """The number of nodes that each node sends its heartbeats to."""
    helpers: Annotated[int, Range(0, 16)] = 3
    """The number of nodes that are asked to probe a node that has not responded."""
    silent_probes: Annotated[int, Range(0, 16)] = 3
    """How many consecutive probes may get no message from either the target or a helper.

    Only after that is the target suspected, since the fault may be local. Without helpers, the limit is 1.
    """
    phi: Annotated[float, Range(0.5, 100)] = 8.0
    """A node gets an extra probe when the time since its last heartbeat reaches this φ."""
    max_rumors: Annotated[int, Range(1, 32)] = 16
    """The maximum number of rumors in one message.

    With 8, a thousand nodes that lose a tenth of their messages raise more suspicions than they can pass on,
    and other rumors are delayed for many periods.
    """
    max_loads: Annotated[int, Range(0, 32)] = 4
    """The maximum number of load reports in one message, in addition to the sender's own."""
    spread: Annotated[float, Range(1)] = 4.0
    """Each node passes a rumor on `spread * log10(members)` times."""
    suspicion: Annotated[float, Range(1)] = 4.0
    """A suspicion with enough confirmations lasts `suspicion * max(1, log10(members))` periods."""
    patience: Annotated[float, Range(1)] = 6.0
    """A suspicion that no other node confirms lasts this many times longer than a fully confirmed one."""
    confirmations: Annotated[int, Range(0, 16)] = 3
    """The number of confirmations that reduces a suspicion to its minimum duration."""
    max_health: Annotated[int, Range(0, 64)] = 8
    """The maximum local health score, where 0 is healthy. Timeouts are multiplied by `1 + score`."""
    forget_s: Seconds = 60.0
    """How long to remember a dead node that is no longer a member, so that a late rumor cannot revive it."""
    max_members: Annotated[int, Range(1, 1_000_000)] = 20_000

    def __post_init__(self) -> None:
        check_fields(self)

    @classmethod
    def every(cls, period_s: float) -> DetectionConfig:
        """Return the defaults, scaled to another period."""
        return cls(period_s=period_s, timeout_s=0.4 * period_s)

    @property
    def heartbeats(self) -> PhiConfig:
        """The configuration of the φ accrual detector that matches `period_s`."""
        period_s = self.period_s
        return PhiConfig(expected_s=period_s, least_deviation_s=period_s / 5, longest_s=8 * period_s)

    def repeats(self, members: int) -> int:
        """Return how many times a node passes on each rumor, in a cluster of this size."""
        return math.ceil(self.spread * math.log10(members + 1))

    def suspicion_s(self, members: int) -> tuple[float, float]:
        """Return the minimum and maximum duration of a suspicion, in a cluster of this size."""
        least_s = self.suspicion * max(1.0, math.log10(max(members, 1))) * self.period_s
        return least_s, least_s * self.patience
