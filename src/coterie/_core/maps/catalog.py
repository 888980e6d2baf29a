"""The strong maps of one process, and the background tasks that expire their entries."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from ..concurrency.background import Background
from ..errors import Unavailable
from ..kernel.runtime import Runtime
from ..ports.context import CURRENT, Call
from ..ports.store import Store
from .binding import MapBinding
from .expiry import Expiry
from .fencing import mark_not_applied
from .hot_keys import HotKeyQueues
from .observed import ObservedStore
from .prefixes import entries_prefix, maps_prefix
from .values import MapValues

_PROBE_S = 300.0


class MapCatalog:
    """The strong maps of one process."""

    def __init__(self, runtime: Runtime) -> None:
        operations = runtime.operations
        self.runtime = runtime
        self.observed: Store = runtime.ports.store
        """The Store for the application's own reads and writes, which observers can see."""
        if operations.observed("read") or operations.observed("commit"):
            self.observed = ObservedStore(runtime.ports.store, maps_prefix(runtime.app.name), operations)
        self.wait_queues: HotKeyQueues = HotKeyQueues(runtime, self.observed)
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=5.0)
        self._closed = False

    def bind[V](self, mapping: MapValues[V]) -> Expiry:
        """Bind a map's handle in this process, and return the map's `Expiry`."""
        runtime = self.runtime
        expiry = Expiry(runtime, mapping.name, self._spawn)
        root = entries_prefix(runtime.app.name, mapping.name)
        runtime.bindings[MapBinding, mapping] = MapBinding(
            mapping, self.observed, root, runtime.ports.entropy, runtime.operations, expiry, self.wait_queues
        )
        return expiry

    def start_probing(self, expiries: list[Expiry]) -> None:
        """Check periodically for expiring entries that no running process knows about."""

        async def probe() -> None:
            while True:
                await asyncio.sleep(_PROBE_S)
                for expiry in expiries:
                    with suppress(Unavailable):
                        await expiry.probe()

        self._spawn("looking for entries that expire", probe)

    def _spawn(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` in the background, without the deadline, principal and execution of the current call."""

        async def as_app() -> None:
            CURRENT.set(Call(self.runtime.name, self.runtime.bindings))
            await mark_not_applied(work())

        if not self._closed:
            self._background.run(name, as_app)

    async def close(self) -> None:
        """Stop all tasks."""
        await self.wait_queues.close()
        self._closed = True
        await self._background.stop()
