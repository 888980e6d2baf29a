"""A cluster with engines on it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie._core.system import SystemClock, SystemEntropy
from coterie.engines.etcd.engine import EtcdEngine, open_engine


@asynccontextmanager
async def engine_at(url: str, **options: object) -> AsyncIterator[EtcdEngine]:
    """Open an engine; `options` go into the query of its URL."""
    query = "&".join(f"{name}={value}" for name, value in options.items())
    engine = await open_engine(
        f"{url}?{query}" if query else url, clock=SystemClock(), entropy=SystemEntropy()
    )
    try:
        yield engine
    finally:
        await engine.close()


def create(key: str, value: bytes = b"") -> Commit:
    """Return a commit that creates `key`: applied twice, it would be refused the second time."""
    return Commit((Put(key, value),), (), (Check(key, ABSENT),))
