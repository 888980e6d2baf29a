"""Load balancers choose the target of the next call. No I/O: time and randomness are inputs.

Sources: Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing" (2001); Finagle's peak EWMA;
Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads" (2018).
"""

import bisect
import math
from collections.abc import Iterable, Sequence
from datetime import timedelta
from hashlib import blake2b
from typing import Protocol

import msgspec

from coterie._core.ranges import Range, in_seconds

from .latency import PeakEwma

_MIN_LATENCY_S = 0.005
"""The floor for measured latencies.

Smaller differences are noise: a busy event loop or a garbage collection adds as much. Among fast targets, the
number of calls in flight therefore decides.
"""
_COST_VALID_S = 0.05
"""How long a target's computed cost is cached, unless a call to the target finishes sooner."""


class BalancerTarget(msgspec.Struct, frozen=True):
    """An endpoint to which a balancer can send calls."""

    address: str


class Load:
    """Statistics of the calls from this process to one target."""

    __slots__ = ("cost_s", "cost_until", "latency", "measured", "pending", "since")

    def __init__(self, since: float, decay_s: float | timedelta) -> None:
        decay_s = in_seconds(decay_s)
        self.pending: int = 0
        self.latency: PeakEwma = PeakEwma(decay_s)
        self.measured: bool = False
        """Whether any call has finished. The first call's latency is ignored: it includes connecting."""
        self.cost_s: float = 0.0
        """The expected duration of one call, cached until `cost_until`."""
        self.cost_until: float = -math.inf
        self.since: float = since
        """When the target appeared, or minus infinity if it was present from the start."""


class Loads:
    """Statistics of the calls from this process to all targets, with one `Load` for each target."""

    def __init__(
        self,
        *,
        decay_s: float | timedelta = 10.0,
        warm_s: float | timedelta = 10.0,
        penalty_s: float | timedelta = 1.0,
    ) -> None:
        decay_s = in_seconds(decay_s)
        warm_s = in_seconds(warm_s)
        penalty_s = in_seconds(penalty_s)
        self._decay_s = decay_s
        self._warm_s = warm_s
        self._penalty_s = penalty_s
        self._loads: dict[str, Load] = {}
        self._known: frozenset[str] = frozenset()

    def retain(self, addresses: Iterable[str], now: float) -> None:
        """Set which targets exist. New targets get a slow start, and unlisted targets are discarded."""
        known = frozenset(addresses)
        if known == self._known:
            return
        since = now if self._known else -math.inf
        for address in known - self._known:
            self._loads[address] = Load(since, self._decay_s)
        for address in self._known - known:
            self._loads.pop(address, None)
        self._known = known

    def of(self, address: str) -> Load:
        """Return the load of the target at `address`."""
        load = self._loads.get(address)
        if load is None:
            load = self._loads[address] = Load(-math.inf, self._decay_s)
        return load

    def measured(self, load: Load, now: float, took_s: float | timedelta, *, failed: bool) -> None:
        """Record a call's duration. A failure counts as slow, so failing fast attracts no traffic."""
        took_s = in_seconds(took_s)
        if failed:
            load.latency.add(now, max(took_s, self._penalty_s))
        elif load.measured:
            load.latency.add(now, took_s)
        load.measured = True
        load.cost_until = -math.inf

    def slow_start(self, address: str, now: float) -> float:
        """Return the fraction of its normal traffic that a target gets: 0.1 rising to 1 as it warms up."""
        age_s = now - self.of(address).since
        return 1.0 if age_s >= self._warm_s else max(age_s / self._warm_s, 0.1)

    def cost(self, target: BalancerTarget, now: float) -> float:
        """Return the expected duration of one more call: the target's latency times its calls in flight."""
        load = self._loads.get(target.address) or self.of(target.address)
        if now >= load.cost_until:
            latency_s = max(load.latency.at(now), _MIN_LATENCY_S)
            load.cost_s = latency_s / self.slow_start(target.address, now)
            load.cost_until = now + _COST_VALID_S
        return load.cost_s * (load.pending + 1)


class Balancer(Protocol):
    """The interface of load balancers, which choose one of `targets` for a call.

    `targets` is never empty. `chance` is a random number in [0, 1), and `key` is the call's routing key.
    """

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget: ...


def two_of(targets: Sequence[BalancerTarget], chance: float) -> tuple[BalancerTarget, BalancerTarget]:
    """Return two different targets in random order. If there is only one target, return it twice."""
    count = len(targets)
    if count == 1:
        return targets[0], targets[0]
    first, second = divmod(int(chance * count * (count - 1)), count - 1)
    if second >= first:
        second += 1
    return targets[first], targets[second]


class PowerOfTwo(msgspec.Struct, frozen=True):
    """The default balancer: picks two random targets and uses the one expected to respond sooner."""

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget:
        one, other = two_of(targets, chance)
        return one if loads.cost(one, now) <= loads.cost(other, now) else other


class ConsistentHash:
    """A balancer that sends equal keys to the same target, unless that target is far busier than the rest.

    A key goes to the next position clockwise on a hash ring. When a target joins or leaves, only the keys at
    that target's positions move.

    Args:
        points: How many positions each target owns.
        balance: A target with more than this multiple of the average number of calls in flight is skipped.
    """

    def __init__(self, *, points: int = 100, balance: float = 1.25) -> None:
        self._points = Range(1, 10_000).whole("points", points)
        self._balance = Range(above=1, most=math.inf).number("balance", balance)
        self._built_for: tuple[str, ...] = ()
        self._positions: list[int] = []
        self._owners: list[int] = []

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget:
        addresses = tuple(target.address for target in targets)
        if addresses != self._built_for:
            self._build(addresses)
        place = _hash(key) if key is not None else int(chance * 2**64)
        start = bisect.bisect_left(self._positions, place)
        pending = [loads.of(address).pending for address in addresses]
        capacity = math.ceil(self._balance * (sum(pending) + 1) / len(targets))
        for step in range(len(self._positions)):
            owner = self._owners[(start + step) % len(self._positions)]
            if pending[owner] < capacity:
                return targets[owner]
        return targets[self._owners[start % len(self._positions)]]

    def _build(self, addresses: tuple[str, ...]) -> None:
        ring = sorted(
            (_hash(f"{address}#{point}"), owner)
            for owner, address in enumerate(addresses)
            for point in range(self._points)
        )
        self._positions = [place for place, _ in ring]
        self._owners = [owner for _, owner in ring]
        self._built_for = addresses


def _hash(text: str) -> int:
    # Unlike hash(), this gives the same value in every process.
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())
