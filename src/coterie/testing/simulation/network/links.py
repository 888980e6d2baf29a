"""Links: how long a packet takes from one host to another, and whether it arrives. Pure decisions.

A link is one direction between two hosts, and draws from its own stream of the tape. A lost segment of a
TCP stream arrives late, after a retransmission timeout (RFC 6298). Datagrams are lost, duplicated and,
by unequal latencies, reordered.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from coterie._core.ranges import in_seconds
from coterie.errors import InvalidArgument

from ..tape import Stream

RTO_S = 0.2
"""TCP's initial retransmission timeout."""
RTO_MAX_S = 120.0


@dataclass(frozen=True, kw_only=True, slots=True)
class Conditions:
    """The latency, loss and bandwidth of a network link. Validated on construction."""

    latency_s: tuple[float, float] = (0.0002, 0.001)
    """The minimum and maximum one-way latency. Each packet draws uniformly from this range."""
    tail: float = 0.0
    """The probability that a packet takes `tail_s` longer."""
    tail_s: tuple[float, float] = (0.01, 0.5)
    loss: float = 0.0
    duplicate: float = 0.0
    """The probability that a datagram arrives twice."""
    fragment: float = 0.0
    """The probability that a write to a stream arrives in two pieces."""
    bytes_per_s: float = math.inf
    """The bandwidth of the link. Packets queue when it is exceeded."""

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self,
            *,
            latency_s: tuple[float | timedelta, float | timedelta] = ...,
            tail: float = ...,
            tail_s: tuple[float | timedelta, float | timedelta] = ...,
            loss: float = ...,
            duplicate: float = ...,
            fragment: float = ...,
            bytes_per_s: float = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        for name in ("tail", "loss", "duplicate", "fragment"):
            if not 0.0 <= getattr(self, name) <= 1.0:
                raise InvalidArgument(
                    f"{name} must be a probability between 0 and 1, got {getattr(self, name)!r}"
                )
        for name in ("latency_s", "tail_s"):
            low, high = map(in_seconds, getattr(self, name))
            object.__setattr__(self, name, (low, high))
            if not 0.0 <= low <= high < math.inf:
                raise InvalidArgument(
                    f"{name} must be a range (low, high) of non-negative numbers, got {(low, high)!r}"
                )
        if not self.bytes_per_s > 0:
            raise InvalidArgument(f"bytes_per_s must be above 0, got {self.bytes_per_s!r}")


LOOPBACK = Conditions(latency_s=(20e-6, 20e-6))
"""The link conditions between the processes of one host."""
PERFECT = Conditions(latency_s=(50e-6, 50e-6))
"""The link conditions between the test's own code and any host."""


@dataclass(frozen=True, slots=True)
class Cut:
    """Blocks all traffic from `sources` to `targets`. A full partition is one cut in each direction."""

    sources: frozenset[str]
    targets: frozenset[str]

    def severs(self, source: str, target: str) -> bool:
        return source != target and source in self.sources and target in self.targets


@dataclass(frozen=True, eq=False, slots=True)
class Disturbance:
    """A temporary change that a fault makes to the `Conditions` of some links."""

    pairs: frozenset[tuple[str, str]]
    changes: Mapping[str, Any]


class NetworkLink:
    """The one-way path from one host to another. Decides when each packet arrives."""

    __slots__ = ("_busy_until_s", "_stream", "conditions", "cut", "source", "target")

    def __init__(self, source: str, target: str, conditions: Conditions, stream: Stream) -> None:
        self.source: str = source
        self.target: str = target
        self.conditions: Conditions = conditions
        self.cut: bool = False
        self._stream = stream
        self._busy_until_s = 0.0

    def __repr__(self) -> str:
        return f"Link({self.source!r} to {self.target!r}{', cut' if self.cut else ''})"

    def _leaves(self, now: float, size: int) -> float:
        """Return when the last byte of a packet has left, behind those that queue before it."""
        if self.conditions.bytes_per_s == math.inf:
            return now
        self._busy_until_s = max(now, self._busy_until_s) + size / self.conditions.bytes_per_s
        return self._busy_until_s

    def _latency_s(self) -> float:
        conditions = self.conditions
        low, high = conditions.latency_s
        latency_s = low if low == high else self._stream.uniform(low, high)
        if conditions.tail and self._stream.chance(conditions.tail):
            latency_s += self._stream.uniform(*conditions.tail_s)
        return latency_s

    def segment(self, now: float, size: int) -> float:
        """Return when a segment of a stream that is sent now arrives, retransmissions included."""
        arrival = self._leaves(now, size) + self._latency_s()
        if self.conditions.loss:
            rto_s = RTO_S
            while self._stream.chance(self.conditions.loss) and rto_s < RTO_MAX_S:
                arrival += rto_s
                rto_s *= 2
        return arrival

    def split(self, size: int) -> int:
        """Return where a write of `size` bytes is cut in two, or 0 when it arrives whole."""
        if size < 2 or not self.conditions.fragment or not self._stream.chance(self.conditions.fragment):
            return 0
        return 1 + self._stream.below(size - 1)

    def datagram(self, now: float, size: int) -> tuple[float, ...]:
        """Return when the copies of a datagram that is sent now arrive; empty when it is lost."""
        if self.cut or (self.conditions.loss and self._stream.chance(self.conditions.loss)):
            return ()
        first = self._leaves(now, size) + self._latency_s()
        if self.conditions.duplicate and self._stream.chance(self.conditions.duplicate):
            return (first, now + self._latency_s())
        return (first,)

    def control(self, now: float) -> float:
        """Return when a packet without data (SYN, RST, an acknowledgement) that is sent now arrives."""
        return now + self._latency_s()
