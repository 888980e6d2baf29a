"""The engines that coordination is tried on, each by the URL that a program would name."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory

from servers import postgres_url

from coterie.testing import lab

__all__ = ["ENGINES", "engine_url"]

ENGINES = ["sqlite", "valkey", "postgres", "etcd", "nats"]

_MEMORY = Path("/dev/shm")


@asynccontextmanager
async def engine_url(name: str, folder: Path) -> AsyncIterator[str]:
    """Start the engine, with one member, if it needs starting."""
    if name == "sqlite":
        yield f"sqlite:///{folder}/engine.db"
        return
    if name == "postgres":
        yield postgres_url()
        return
    # NATS syncs several times for a commit. On a busy disk that outlasts the leases of these tests.
    in_memory = name == "nats" and _MEMORY.is_dir()
    with TemporaryDirectory(dir=_MEMORY) if in_memory else nullcontext() as data:
        async with lab.start(name, folder=Path(data) if data else None) as cluster:
            yield cluster.url.replace("redis://", "valkey://") if name == "valkey" else cluster.url
