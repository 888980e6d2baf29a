"""How a node runs shared rate limits, and calls the listeners of policies."""

from __future__ import annotations

from coterie._core.kernel import Block, Kind, Listener, Observer, PolicyEvent
from .shared_rate import RateBinding, RateLimit

__all__ = ["LimitBlock", "PolicyListener"]


class PolicyListener(Observer):
    """Calls a function for each event of a policy."""

    kinds: frozenset[Kind] = frozenset()
    attempts = True

    def __init__(self, listener: Listener) -> None:
        self._listener = listener

    def event(self, event: PolicyEvent) -> None:
        self._listener(event)


class LimitBlock(Block):
    """Keeps in the Store how much each key has used of each rate limit."""

    name = "limits"

    async def open(self) -> None:
        runtime = self.runtime
        for name, limit in runtime.app.declared(RateLimit).items():
            runtime.bindings[RateBinding, limit] = RateBinding(
                limit,
                store=runtime.ports.store,
                prefix=f"{runtime.app.name}/rate/{name}/",
                clock=runtime.ports.clock,
                entropy=runtime.ports.entropy,
                operations=runtime.operations,
            )
