"""Connects the app's cluster-wide rate limits to a node's Store."""

from coterie._core.node.extensions import Extension

from .events import PolicyEvents
from .shared_rate import RateBinding, SharedRate


class LimitBlock(Extension):
    """Creates this node's `RateBinding` for each cluster-wide rate limit that the app declares."""

    name = "limits"
    order = 20

    async def open(self) -> None:
        runtime = self.runtime
        events = runtime.bindings.get(PolicyEvents)
        if events is None:  # Only an app with services or clients has listeners.
            events = PolicyEvents((), runtime.ports.clock.monotonic)
        for name, limit in runtime.app.declared(SharedRate).items():
            runtime.bindings[RateBinding, limit] = RateBinding(
                limit,
                store=runtime.ports.store,
                prefix=f"{runtime.app.name}/rate/{name}/",
                clock=runtime.ports.clock,
                entropy=runtime.ports.entropy,
                operations=runtime.operations,
                listener=events.emit,
            )
