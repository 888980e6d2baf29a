"""A balancer for tests that must know exactly which node gets a call."""

from collections.abc import Sequence

from coterie.services.resilience import BalancerTarget, Loads


class RoundRobin:
    """Chooses the targets in turn, whatever their load."""

    def __init__(self) -> None:
        self._turn = -1

    def choose(
        self, targets: Sequence[BalancerTarget], loads: Loads, *, now: float, chance: float, key: str | None
    ) -> BalancerTarget:
        self._turn += 1
        return targets[self._turn % len(targets)]
