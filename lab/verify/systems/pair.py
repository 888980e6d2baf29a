"""Two engines that are verified together, such as `postgres+kafka`: one keeps the state, one the events."""

from collections.abc import Mapping
from contextlib import AsyncExitStack
from itertools import cycle

from coterie._core.ports import Engine

from .system import System


class PairSystem(System):
    """Two systems as one. The members of `store` are numbered first, then the members of `log`."""

    def __init__(self, store: System, log: System) -> None:
        self._store = store
        self._log = log
        self.name: str = f"{store.name}+{log.name}"
        self.settings: Mapping[str, str] = {}
        self.size: int = store.size + log.size
        self.faults: frozenset[str] = (store.faults & log.faults) - {"failover"}
        self._leaders = cycle(((log, store.size), (store, 0)))
        self._resources = AsyncExitStack()

    async def set_up(self) -> None:
        async with AsyncExitStack() as stack:
            store = await stack.enter_async_context(self._store)
            log = await stack.enter_async_context(self._log)
            self._resources = stack.pop_all()
        self.version: str = f"{store.version}+{log.version}"
        self.origin: str = f"the members of {log.name} start at {store.size}"

    async def tear_down(self) -> None:
        await self._resources.aclose()

    async def open(self, client: int) -> Engine:
        store = await self._store.open(client)
        try:
            return _Engines(self.name, store, await self._log.open(client))
        except BaseException:
            await store.close()
            raise

    def url(self) -> str:
        return self._store.url()

    def log_url(self) -> str:
        return self._log.url()

    async def leader(self) -> int:
        """Return the leader of one engine, and next time that of the other."""
        system, first = next(self._leaders)
        return first + await system.leader()

    def _find(self, member: int) -> tuple[System, int]:
        """Return the system that a member belongs to, and the member's index in that system."""
        if member < self._store.size:
            return self._store, member
        return self._log, member - self._store.size

    def running(self, member: int) -> bool:
        system, index = self._find(member)
        return system.running(index)

    async def kill(self, member: int) -> None:
        system, index = self._find(member)
        await system.kill(index)

    async def stop(self, member: int) -> None:
        system, index = self._find(member)
        await system.stop(index)

    async def start(self, member: int) -> None:
        system, index = self._find(member)
        await system.start(index)

    async def pause(self, member: int) -> None:
        system, index = self._find(member)
        await system.pause(index)

    async def resume(self, member: int) -> None:
        system, index = self._find(member)
        await system.resume(index)

    async def cut(self, member: int, how: str) -> None:
        system, index = self._find(member)
        await system.cut(index, how)

    async def heal(self) -> None:
        await self._store.heal()
        await self._log.heal()


class _Engines:
    """The store of one engine and the log of another."""

    def __init__(self, name: str, store: Engine, log: Engine) -> None:
        self.name = name
        self.store = store.store
        self.log = log.log
        self.statistics = store.statistics
        self._resources = AsyncExitStack()
        for engine in (store, log):
            self._resources.push_async_callback(engine.close)

    async def close(self) -> None:
        await self._resources.aclose()
