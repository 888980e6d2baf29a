"""Opens the engine for Consul."""

from contextlib import aclosing

from coterie.engines.api import Clock, Entropy, StoreGuarantees

from ..records import RecordEngine, RecordStore
from ..records.requests import Requests
from .client import ConsulConfig
from .guarantees import guarantees
from .server import Consul


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> RecordEngine:
    """Open the engine at `url`; see `ConsulConfig`.

    Raises `InvalidConfiguration` for a URL or a certificate that is invalid, `PermissionDenied` for a
    wrong token, `CorruptData` if the prefix holds other data, and `Unavailable` if there is no leader.
    """
    config = ConsulConfig.from_url(url)
    store_guarantees, _ = await describe(url, entropy=entropy)
    server = Consul(config, entropy)
    return await RecordEngine.open(RecordStore(server, config, store_guarantees, entropy), server.prepare)


async def describe(url: str, *, entropy: Entropy) -> tuple[StoreGuarantees, None]:
    """Return what the datacenter guarantees, and create nothing."""
    config = ConsulConfig.from_url(url)
    server = Consul(config, entropy)
    async with aclosing(Requests(server, config, entropy)) as requests:
        voters, in_memory = await requests.read(server.describe)
    return guarantees(voters, in_memory=in_memory), None
