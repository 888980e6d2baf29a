"""Opens the engine for Spanner."""

from contextlib import aclosing
from dataclasses import replace

from coterie.engines.api import Clock, Entropy, StoreGuarantees

from ..records import RecordEngine
from ..records.requests import Requests
from .client import SpannerClient
from .config import SpannerConfig
from .guarantees import EXPERIMENTAL, guarantees
from .schema import create_tables
from .server import Spanner
from .store import SpannerStore

_CREATE_S = 300.0


class SpannerEngine(RecordEngine):
    """`Engine` on Spanner. Its statistics warn, in `coterie status`, that it is experimental."""

    def statistics(self) -> dict[str, int | float | str]:
        return {**super().statistics(), "warning": EXPERIMENTAL}


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> RecordEngine:
    """Open the engine at `url`, and create its tables if they are missing; see `SpannerConfig`.

    Raises `InvalidConfiguration` for a wrong URL or database, `PermissionDenied` if the login does not
    suffice, `CorruptData` if the prefix holds data of another format, and `Unavailable`.
    """
    config = SpannerConfig.from_url(url)
    server = Spanner(await SpannerClient.connect(config), config, entropy)
    store = SpannerStore(server, config, guarantees(emulator=bool(config.emulator)), entropy)
    try:
        if not await store.requests.read(server.has_tables):
            await _create_tables(replace(config, operation_timeout_s=_CREATE_S), entropy)
        await store.open()
    except BaseException:
        await store.close()
        raise
    return SpannerEngine(store)


async def describe(url: str, *, entropy: Entropy) -> tuple[StoreGuarantees, None]:
    """Return what the database guarantees if it can be read, and create nothing."""
    config = SpannerConfig.from_url(url)
    server = Spanner(await SpannerClient.connect(config), config, entropy)
    async with aclosing(Requests(server, config, entropy)) as requests:
        await requests.read(server.has_tables)
    return guarantees(emulator=bool(config.emulator)), None


async def _create_tables(config: SpannerConfig, entropy: Entropy) -> None:
    server = Spanner(await SpannerClient.connect(config), config, entropy)

    async def attempt() -> None:
        if not await server.has_tables():
            await create_tables(server.client, config.database)

    async with aclosing(Requests(server, config, entropy)) as requests:
        await requests.read(attempt)
