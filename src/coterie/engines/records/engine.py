"""The `Engine` that ZooKeeper, Consul and Spanner share. It provides a Store and no Log."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from coterie._core.ports.usage import Usage

from .store import BaseRecordStore


class RecordEngine:
    """An `Engine` that wraps a `BaseRecordStore`, and has no Log. Create it with `open`."""

    log: None = None

    def __init__(self, store: BaseRecordStore) -> None:
        self.name: str = store.guarantees.engine
        self.store: BaseRecordStore = store
        self._closing: asyncio.Task[None] | None = None

    @classmethod
    async def open(cls, store: BaseRecordStore, prepare: Callable[[], Awaitable[None]]) -> RecordEngine:
        """Open a store, or close it if that fails. `prepare` sets the server up, and may be repeated."""
        try:
            await store.requests.read(prepare)
            await store.open()
        except BaseException:
            await store.close()
            raise
        return cls(store)

    def queues(self) -> Iterable[Usage]:
        """Return the length and the limit of each request queue."""
        return self.store.requests.queues()

    def statistics(self) -> dict[str, int | float | str]:
        return {"retries": self.store.requests.retries}

    async def close(self) -> None:
        if self._closing is None:
            self._closing = asyncio.create_task(self.store.close())
        await asyncio.shield(self._closing)
