"""Opens the engine for Consul."""

from contextlib import aclosing

from coterie import Durability
from coterie.engines.api import Clock, Entropy, StoreGuarantees, mask_url
from coterie.errors import InvalidConfiguration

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


async def open_persistent_engine(url: str, *, clock: Clock, entropy: Entropy) -> RecordEngine:
    """Like `open_engine`, but raise `InvalidConfiguration` for a server that was started with `-dev`."""
    store_guarantees, _ = await describe(url, entropy=entropy)
    if store_guarantees.durability is Durability.NONE:
        raise InvalidConfiguration(
            f"{mask_url(url)} must keep its data on disk, but was started with -dev",
            hint="start it with -data-dir instead; to accept the loss, set COTERIE_DATA_LOSS=accept",
        )
    return await open_engine(url, clock=clock, entropy=entropy)


async def describe(url: str, *, entropy: Entropy) -> tuple[StoreGuarantees, None]:
    """Return what the datacenter guarantees, and create nothing."""
    config = ConsulConfig.from_url(url)
    server = Consul(config, entropy)
    async with aclosing(Requests(server, config, entropy)) as requests:
        voters, in_memory = await requests.read(server.describe)
    return guarantees(voters, in_memory=in_memory), None
