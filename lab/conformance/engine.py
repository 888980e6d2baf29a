"""Fixtures for an engine that is opened by URL. Each client opens it again, as another process would."""

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

from coterie._core.ports import Engine, Log, OpenEngine, SharingScope, Store
from coterie._core.system import SystemClock, SystemEntropy

from .log import LogFixture
from .store import StoreFixture


@asynccontextmanager
async def store_fixture(open_engine: OpenEngine, url: str) -> AsyncIterator[StoreFixture]:
    """Give the store of the engine at `url`, which must have no entries yet, to a `StoreSuite`."""
    async with aclosing(_Stores(open_engine, url)) as stores:
        await stores.connect()
        yield stores


@asynccontextmanager
async def log_fixture(open_engine: OpenEngine, url: str) -> AsyncIterator[LogFixture]:
    """Give the log of the engine at `url`, which must have no topics yet, to a `LogSuite`."""
    async with aclosing(_Logs(open_engine, url)) as logs:
        await logs.connect()
        yield logs


class _Clients:
    def __init__(self, open_engine: OpenEngine, url: str) -> None:
        self._open_engine = open_engine
        self._url = url
        self._engines: list[Engine] = []

    @property
    def first(self) -> Engine:
        return self._engines[0]

    async def open(self) -> Engine:
        """Open another client. An engine whose data lives in one object has only one, which is reused."""
        if self._engines:
            port: Store | Log | None = self.first.store or self.first.log
            if port is not None and port.guarantees.scope is SharingScope.PROCESS:
                return self.first
        engine = await self._open_engine(self._url, clock=SystemClock(), entropy=SystemEntropy())
        self._engines.append(engine)
        return engine

    async def aclose(self) -> None:
        for engine in self._engines:
            await engine.close()
        self._engines.clear()


class _Stores(_Clients):
    @property
    def store(self) -> Store:
        return _offered(self.first.store)

    async def connect(self) -> Store:
        return _offered((await self.open()).store)

    async def reopen(self) -> Store:
        await self.aclose()
        return await self.connect()


class _Logs(_Clients):
    @property
    def log(self) -> Log:
        return _offered(self.first.log)

    async def connect(self) -> Log:
        return _offered((await self.open()).log)

    async def reopen(self) -> Log:
        await self.aclose()
        return await self.connect()


def _offered[T](port: T | None) -> T:
    if port is None:
        raise ValueError("the engine does not offer this port")
    return port
