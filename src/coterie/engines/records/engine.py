"""An `Engine` that has only a Store on records."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from coterie._core.ports.usage import Usage

from .store import BaseRecordStore

__all__ = ["RecordEngine"]


class RecordEngine:
    """`Engine` with a store on records, and no log. Create it with `open`."""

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
        """Return how full its queues are."""
        return self.store.requests.queues()

    def statistics(self) -> dict[str, int | float | str]:
        return {"retries": self.store.requests.retries}

    async def close(self) -> None:
        self._closing = self._closing or asyncio.create_task(self.store.close())
        await asyncio.shield(self._closing)
