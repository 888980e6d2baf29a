"""The block that provides locks on a node, and runs the app's leader functions."""

from collections.abc import Iterable
from functools import partial

from ..concurrency.background import Background
from ..kernel.declarations import Declarations
from ..kernel.requirement import Requirement
from ..kernel.runtime import Block, Runtime
from ..telemetry import Family, counter
from .coordination import NEEDS, Coordination
from .leaders import LeaderFunction


class CoordinationBlock(Block):
    """Binds the node's `Coordination`, and runs the functions declared with `@app.leader`."""

    name = "coordination"
    order = 20

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        ports = runtime.ports
        self.coordination: Coordination = Coordination(runtime)
        runtime.bindings[Coordination] = self.coordination
        self._functions = Background(ports.entropy.random, longest_pause_s=10.0)

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        if app.declared(LeaderFunction):
            yield NEEDS

    async def run(self) -> None:
        for leader in self.runtime.app.declared(LeaderFunction).values():
            self._functions.run(f"the leader {leader.name!r}", partial(leader.run, self.runtime.operations))

    def collect(self) -> Iterable[Family]:
        yield counter(
            "coterie_lock_leases_lost_total",
            "Locks, leaderships and positions in their queues that the node lost because its lease expired.",
            self.coordination.queues.node_leases.lost,
        )

    async def retire(self) -> None:
        await self._functions.stop()

    async def leave(self) -> None:
        await self._functions.stop()
        await self.coordination.release()

    async def leave_later(self, exit_s: float) -> None:
        await self.leave()

    async def close(self) -> None:
        # Close first, so that the leader functions do not write to the Store when they are stopped.
        await self.coordination.close()
        await self._functions.stop()
