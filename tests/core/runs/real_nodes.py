"""Nodes in this process, on a real engine. Unlike those of a `Cluster`, each has its own connections."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import asyncpg
from virtual import until

from coterie import App, Handle, Node, NodeConfig
from coterie._core.engines.postgres.config import PostgresConfig
from coterie.testing import Cluster

PATIENCE_S = 30


@asynccontextmanager
async def running(
    app: App, engine: str, *, nodes: int = 1, lease_s: float = 60, **settings: Any
) -> AsyncIterator[Node]:
    """Start nodes together, and yield the first. The app's handles act on it."""
    config = NodeConfig(engine=engine, http="off", lease_s=lease_s, **settings)
    started = [Node(app, config) for _ in range(nodes)]
    async with AsyncExitStack() as stack:
        for node in started:
            stack.push_async_callback(node.close)
        await asyncio.gather(*(node.start() for node in started))
        with Cluster.on(started[0]):
            yield started[0]


async def results(*runs: Handle[Any]) -> list[Any]:
    async with asyncio.timeout(PATIENCE_S):
        return [await run.result() for run in runs]


async def eventually(is_met: Callable[[], object]) -> None:
    await until(is_met, PATIENCE_S, every_s=0.01)


async def until_status(run: Handle[Any], *statuses: str) -> None:
    async def has_status() -> bool:
        return (await run.status()).status in statuses

    await eventually(has_status)


async def query(engine: str, statement: str) -> list[dict[str, Any]]:
    """Run a statement in the schema of a PostgreSQL engine."""
    config = PostgresConfig.from_url(engine)
    connection = await asyncpg.connect(config.dsn, server_settings={"search_path": config.schema})
    try:
        return [dict(row) for row in await connection.fetch(statement)]
    finally:
        await connection.close()
