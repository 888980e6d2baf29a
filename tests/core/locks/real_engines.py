"""The engines that coordination is tried on, each by the URL that a program would name."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from lab import servers as lab
from servers import postgres_url

__all__ = ["ENGINES", "engine_url"]

ENGINES = ["sqlite", "valkey", "postgres", "etcd"]


@asynccontextmanager
async def engine_url(name: str, folder: Path) -> AsyncIterator[str]:
    """Start the engine, with one member, if it needs starting."""
    if name == "sqlite":
        yield f"sqlite:///{folder}/engine.db"
        return
    if name == "postgres":
        yield postgres_url()
        return
    async with lab.start(name) as cluster:
        yield cluster.url.replace("redis://", "valkey://") if name == "valkey" else cluster.url
