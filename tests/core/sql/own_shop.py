"""A shop with a table of its own, written once for synchronous and asynchronous engines."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from coterie import App, Retry
from coterie.testing import Cluster

QUICK = Retry(attempts=3, base_s=0.001, longest_s=0.002)


class Shop:
    def __init__(self, urls: tuple[sa.URL, sa.URL], codec: Any = None, **options: Any) -> None:
        self.is_async = urls[0].get_dialect().is_async
        self.engine: Any = (create_async_engine if self.is_async else sa.create_engine)(urls[0], **options)
        self.outside = sa.create_engine(urls[1], poolclass=sa.NullPool)
        self.app, metadata = App("shop", payload_codec=codec), sa.MetaData()
        sa.Table("sales", metadata, sa.Column("what", sa.String(100)))
        self.db: Any = self.app.sqlalchemy(self.engine, metadata)
        metadata.create_all(self.outside)

    def transaction(self, function: Callable[[Session, str], str], **options: Any) -> Any:
        """Declare a step in the style of the engine."""

        async def asynchronous(session: AsyncSession, what: str) -> str:
            return await session.run_sync(function, what)

        asynchronous.__name__ = asynchronous.__qualname__ = function.__name__
        return self.db.transaction(**options)(asynchronous if self.is_async else function)

    def sql(self, statement: str) -> list[Any]:
        with self.outside.begin() as connection:
            result = connection.execute(sa.text(statement))
            return [*result.scalars()] if result.returns_rows else []

    @property
    def sales(self) -> list[str]:
        return sorted(self.sql("SELECT what FROM sales"))

    @asynccontextmanager
    async def session(self) -> AsyncIterator[Callable[..., Any]]:
        """Yield what calls a method of the outbox, or of the session, as a view would."""
        session = (AsyncSession if self.is_async else Session)(self.engine)

        async def call(name: str, *args: Any, **kwargs: Any) -> Any:
            method = getattr(self.db, name, None)
            method, args = (getattr(session, name), args) if method is None else (method, (session, *args))
            return await (
                method(*args, **kwargs) if self.is_async else asyncio.to_thread(method, *args, **kwargs)
            )

        try:
            yield call
        finally:
            await call("close")

    @asynccontextmanager
    async def running(self, nodes: int = 1, **options: Any) -> AsyncIterator[Cluster]:
        try:
            async with Cluster(self.app, nodes=nodes, lease_s=30, **options) as cluster:
                yield cluster
        finally:
            await self.dispose()

    async def dispose(self) -> None:
        if self.is_async:
            await self.engine.dispose()
            # If a connection attempt was cancelled, aiosqlite's thread still needs the event loop to end.
            for thread in threading.enumerate():
                if "_connection_worker_thread" in thread.name:
                    await asyncio.to_thread(thread.join, 0.5)
        else:
            await asyncio.to_thread(self.engine.dispose)


def sell(session: Session, what: str) -> str:
    session.execute(sa.text("INSERT INTO sales VALUES (:what)"), {"what": what})
    return what
