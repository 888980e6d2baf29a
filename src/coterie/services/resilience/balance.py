"""Load balancing: which of several targets takes the next call. No I/O: time and chance are inputs.

Sources: Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing" (2001); Finagle's peak
EWMA; Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads" (2018); nginx's smooth
weighted round robin.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Protocol

import msgspec

from coterie.lowlevel import Range

from .latency import PeakEwma

__all__ = [
    "Balancer",
    "BalancerTarget",
    "ConsistentHash",
    "LeastRequests",
    "Load",
    "Loads",
    "Local",
    "PowerOfTwo",
    "RoundRobin",
    "Weighted",
]

_MIN_S = 0.005
"""Lower latencies count as this one: a busy event loop or a garbage collection makes as much of a difference.
Between quick targets, the number of calls under way decides."""
_COST_VALID_S = 0.05
"""How long the computed cost of a target is used, unless a call ends before."""


class BalancerTarget(msgspec.Struct, frozen=True):
    """Something that takes calls."""

    address: str
    zone: str = ""
    """Where it is; calls within a zone are cheaper than between zones."""
    weight: float = 1.0


class Load:
    """The calls of this process to one target."""

    __slots__ = ("cost_s", "cost_until", "latency", "measured", "pending", "since")

    def __init__(self, since: float, decay_s: float) -> None:
        self.pending: int = 0
        self.latency: PeakEwma = PeakEwma(decay_s)
        self.measured: bool = False
        """Whether a call has ended. The latency of the first one does not count: it had to connect."""
        self.cost_s: float = 0.0
        """The expected time of one call, computed again at `cost_until`."""
        self.cost_until: float = -math.inf
        self.since: float = since
        """When the target appeared; minus infinity if it was there from the start."""


class Loads:
    """The calls of this process to all targets."""

    def __init__(self, *, decay_s: float = 10.0, warm_s: float = 10.0, penalty_s: float = 1.0) -> None:
        self._decay_s = decay_s
        self._warm_s = warm_s
        self._penalty_s = penalty_s
        self._loads: dict[str, Load] = {}
        self._known: frozenset[str] = frozenset()

    def retain(self, addresses: Iterable[str], now: float) -> None:
        """Set which targets exist. New ones start slowly; the others are forgotten."""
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

    def measured(self, load: Load, now: float, took_s: float, *, failed: bool) -> None:
        """Note how long a call took. A failure counts as slow: a target that fails at once is not fast."""
        if failed:
            load.latency.add(now, max(took_s, self._penalty_s))
        elif load.measured:
            load.latency.add(now, took_s)
        load.measured = True
        load.cost_until = -math.inf

    def slow_start(self, address: str, now: float) -> float:
        """Return the part of its share that a target gets: it rises from 0.1 to 1 over the first seconds."""
        age_s = now - self.of(address).since
        return 1.0 if age_s >= self._warm_s else max(age_s / self._warm_s, 0.1)

    def cost(self, target: BalancerTarget, now: float) -> float:
        """Return the expected time of a further call: the latency of the target times its calls under way."""
        load = self._loads.get(target.address) or self.of(target.address)
        if now >= load.cost_until:
            latency_s = max(load.latency.at(now), _MIN_S)
            load.cost_s = latency_s / (target.weight * self.slow_start(target.address, now))
            load.cost_until = now + _COST_VALID_S
        return load.cost_s * (load.pending + 1)


class Balancer(Protocol):
    """Chooses one of `targets`, which are never empty, by `chance` in [0, 1) and the `key` of the call."""

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget: ...


def two_of(targets: Sequence[BalancerTarget], chance: float) -> tuple[BalancerTarget, BalancerTarget]:
    """Return two different targets in random order, or the only one twice."""
    count = len(targets)
    if count == 1:
        return targets[0], targets[0]
    first, second = divmod(int(chance * count * (count - 1)), count - 1)
    return targets[first], targets[second + (second >= first)]


class PowerOfTwo(msgspec.Struct, frozen=True):
    """The one of two random targets that is expected to answer sooner. The default."""

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget:
        one, other = two_of(targets, chance)
        return one if loads.cost(one, now) <= loads.cost(other, now) else other


class LeastRequests(msgspec.Struct, frozen=True):
    """The one of two random targets that has fewer calls under way."""

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget:
        one, other = two_of(targets, chance)
        return one if loads.of(one.address).pending <= loads.of(other.address).pending else other


class RoundRobin(msgspec.Struct):
    """One after the other."""

    _next: int = 0

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget:
        self._next += 1
        return targets[self._next % len(targets)]


class Weighted(msgspec.Struct):
    """In proportion to the weights, evenly: of weights 95 and 5, the second gets each twentieth call."""

    _credit: dict[str, float] = msgspec.field(default_factory=dict)

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget:
        credit = {target.address: self._credit.get(target.address, 0.0) + target.weight for target in targets}
        chosen = max(targets, key=lambda target: credit[target.address])
        credit[chosen.address] -= sum(target.weight for target in targets)
        self._credit = credit
        return chosen


class ConsistentHash:
    """The same target for the same key, unless that target is far busier than the others.

    Each target owns `points` places on a ring, and a key goes to the next place clockwise. So when a target
    comes or goes, only the keys of its places move. A target with more than `balance` times the average
    number of calls under way is passed over.
    """

    def __init__(self, *, points: int = 100, balance: float = 1.25) -> None:
        self._points = Range(1, 10_000).whole("points", points)
        self._balance = Range(above=1, most=math.inf).number("balance", balance)
        self._built_for: tuple[str, ...] = ()
        self._places: list[int] = []
        self._owners: list[int] = []

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget:
        addresses = tuple(target.address for target in targets)
        if addresses != self._built_for:
            self._build(addresses)
        place = _hash(key) if key is not None else int(chance * 2**64)
        start = bisect.bisect_left(self._places, place)
        pending = [loads.of(address).pending for address in addresses]
        capacity = math.ceil(self._balance * (sum(pending) + 1) / len(targets))
        for step in range(len(self._places)):
            owner = self._owners[(start + step) % len(self._places)]
            if pending[owner] < capacity:
                return targets[owner]
        return targets[self._owners[start % len(self._places)]]

    def _build(self, addresses: tuple[str, ...]) -> None:
        ring = sorted(
            (_hash(f"{address}#{point}"), owner)
            for owner, address in enumerate(addresses)
            for point in range(self._points)
        )
        self._places = [place for place, _ in ring]
        self._owners = [owner for _, owner in ring]
        self._built_for = addresses


class Local(msgspec.Struct, frozen=True):
    """A target of the caller's own zone, chosen by `inner`.

    If the zone has less than `least_share` of the targets of an average zone, calls go to all zones, since
    they would overload the few. A client of an app has the zone of its node, unless another one is given.
    """

    zone: str = ""
    inner: Balancer = msgspec.field(default_factory=PowerOfTwo)
    least_share: float = 0.5

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget:
        near = [target for target in targets if target.zone == self.zone]
        average = len(targets) / len({target.zone for target in targets})
        if len(near) < self.least_share * average or not near:
            near = list(targets)
        return self.inner.choose(near, loads, now=now, chance=chance, key=key)


def _hash(text: str) -> int:
    # The same in every process, unlike hash().
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())
