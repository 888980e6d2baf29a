"""Finds out the storage engine's guarantees and connection limits, for the design review."""

import asyncio
from contextlib import AsyncExitStack
from typing import NamedTuple

from coterie._core.engines import configurations, find_storage, load_reference
from coterie._core.node.engines import open_engine
from coterie._core.ports import StoreGuarantees, mask_url
from coterie._core.ports.engine import DescribeEngine
from coterie._core.ports.guarantees import SharingScope
from coterie._core.ports.usage import ConnectionUsage
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import CoterieError

_TIMEOUT_S = 5.0


class EngineFacts(NamedTuple):
    """The engine's guarantees and connection limits, or in `trouble` the reason why they are unknown."""

    store: StoreGuarantees | None = None
    connections: ConnectionUsage | None = None
    trouble: str = ""


async def inspect_engine(url: str) -> EngineFacts:
    """Return the engine's guarantees. An embedded engine is not opened, since that would create files."""
    kind = find_storage(url)
    for ports in configurations(kind).values():
        for each in ports:
            if isinstance(each, StoreGuarantees) and each.scope < SharingScope.NETWORK:
                return EngineFacts(each)
    try:
        async with AsyncExitStack() as stack, asyncio.timeout(_TIMEOUT_S):
            if kind.describe:
                describe: DescribeEngine = load_reference(kind, kind.describe)
                return EngineFacts(*await describe(url, entropy=SystemEntropy()))
            engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
            stack.push_async_callback(engine.close)
            if engine.store is None:
                return EngineFacts(trouble=f"{engine.name} cannot store state: name an engine with --store")
            return EngineFacts(engine.store.guarantees)
    except CoterieError as error:
        return EngineFacts(trouble=f"cannot query the engine: {error.message}")
    except TimeoutError:
        return EngineFacts(trouble=f"{mask_url(url)} did not respond within {_TIMEOUT_S:g} s")
