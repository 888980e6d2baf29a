"""`MemoryGauge`: how much of a server's `maxmemory` holds data that the server cannot evict.

Under a `volatile-*` policy, a cache keeps a healthy server at its limit: the server evicts keys with an
expiry to make room. It does not report their size, and other programs' keys may be closed to this user. So
while there are such keys, the gauge measures the engine's own, which never expire.
"""

import asyncio
import math
from collections.abc import Mapping

from coterie._core.ports.engine import Space

from .client import RedisClient
from .scripts import MEASURE
from .server import parse_info

NEARLY_FULL = 0.9
"""The share of `maxmemory` from which new runs are refused."""
HALF_FULL = NEARLY_FULL / 2

_MEASURE_S = 1.0
_OVERHEAD = ("used_memory_startup", "mem_clients_normal", "mem_replication_backlog")
"""The fields of `INFO` with the memory that the server needs for itself."""


class MemoryGauge:
    """Reads how full a server is."""

    def __init__(self, client: RedisClient) -> None:
        self._client = client
        self._time = asyncio.get_running_loop().time
        self._evictable = 0
        self._measured_at = -math.inf
        self._was_nearly_full = False

    async def read(self) -> Space | None:
        """Return the memory that eviction cannot free, or None if the server has no limit."""
        facts = parse_info(await self._client.info("memory", "keyspace"))
        limit = int(facts.get("maxmemory", 0))
        if not limit:
            return None
        used = int(facts.get("used_memory", 0)) - int(facts.get("mem_not_counted_for_evict", 0))
        if used >= HALF_FULL * limit and _can_evict(facts):
            # The cache may have grown since the last measurement, so only a new one may begin the refusals.
            begins_refusals = used - self._evictable >= NEARLY_FULL * limit and not self._was_nearly_full
            if begins_refusals or self._time() >= self._measured_at + _MEASURE_S:
                await self._measure(used - sum(int(facts.get(name, 0)) for name in _OVERHEAD))
            used = max(0, used - self._evictable)
        self._was_nearly_full = used >= NEARLY_FULL * limit
        return Space(used, limit, "maxmemory")

    async def _measure(self, all_keys_bytes: int) -> None:
        own_bytes = int(await self._client.run(MEASURE))
        self._evictable = max(0, all_keys_bytes - own_bytes)
        self._measured_at = self._time()


def _can_evict(facts: Mapping[str, str]) -> bool:
    """Return whether the policy evicts keys with an expiry, and any database has one."""
    if not facts.get("maxmemory_policy", "").startswith("volatile"):
        return False
    databases = (text for text in facts.values() if text.startswith("keys="))
    return any("expires=0" not in text.split(",") for text in databases)
