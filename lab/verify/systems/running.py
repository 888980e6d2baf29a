"""An engine that runs already, named by its URL. No faults are done to it."""

from collections.abc import Mapping

from coterie._core.node.engines import open_engine
from coterie._core.ports import Engine, SharingScope
from coterie._core.system import SystemClock, SystemEntropy

from .system import System


class RunningSystem(System):
    """The engine at a URL. It outlives the run."""

    lasting: bool = True

    def __init__(self, url: str) -> None:
        self._url = url
        self.name: str = url.partition(":")[0].lower()
        self.settings: Mapping[str, str] = {}
        self._shared: _Shared | None = None

    async def set_up(self) -> None:
        engine = await self._open()
        if engine.store is not None and engine.store.guarantees.scope is SharingScope.PROCESS:
            self._shared = _Shared(engine)  # A second engine would hold other data, so all clients share one.
        else:
            await engine.close()

    async def tear_down(self) -> None:
        if self._shared is not None:
            await self._shared.engine.close()

    async def open(self, client: int) -> Engine:
        if self._shared is not None:
            return self._shared
        return await self._open()

    def url(self) -> str:
        return super().url() if self._shared is not None else self._url

    async def _open(self) -> Engine:
        return await open_engine(self._url, clock=SystemClock(), entropy=SystemEntropy())


class _Shared:
    """An engine that its clients do not close."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.name = engine.name
        self.store = engine.store
        self.log = engine.log
        self.statistics = engine.statistics

    async def close(self) -> None:
        return
