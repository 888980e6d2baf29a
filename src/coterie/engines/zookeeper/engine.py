"""Opens the engine for ZooKeeper."""

from contextlib import aclosing

from coterie.engines.api import Clock, Entropy, StoreGuarantees

from ..records import RecordEngine, RecordStore
from ..records.requests import Requests
from .client import ZooKeeperConfig
from .guarantees import guarantees
from .server import ZooKeeper


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> RecordEngine:
    """Open the engine at `url`; see `ZooKeeperConfig`.

    Raises `InvalidConfiguration` for a URL or a certificate that is invalid, `PermissionDenied` for a
    wrong login, `CorruptData` if the prefix holds other data, and `Unavailable` if there is no quorum.
    """
    config = ZooKeeperConfig.from_url(url)
    store_guarantees, _ = await describe(url, entropy=entropy)
    server = ZooKeeper(config, entropy)
    return await RecordEngine.open(RecordStore(server, config, store_guarantees, entropy), server.prepare)


async def describe(url: str, *, entropy: Entropy) -> tuple[StoreGuarantees, None]:
    """Return what the ensemble guarantees, and create nothing."""
    config = ZooKeeperConfig.from_url(url)
    server = ZooKeeper(config, entropy)
    async with aclosing(Requests(server, config, entropy)) as requests:
        return guarantees(await requests.read(server.voters)), None
