"""`MemoryGauge`: how much of a server's `maxmemory` holds data that the server cannot evict.

Under a `volatile-*` policy, a cache keeps a healthy server at its limit: the server evicts keys with an
expiry to make room. It does not report their size, and other programs' keys may be closed to this user. So
while there are such keys, the gauge measures the engine's own, which never expire.
"""

import asyncio
import math
import re
from collections.abc import Mapping

from coterie._core.ports.engine import Space

from .client import RedisClient
from .scripts import MEASURE
from .server import parse_info

NEARLY_FULL = 0.9
"""The share of `maxmemory` from which new runs are refused."""
HALF_FULL = NEARLY_FULL / 2

_MEASURE_S = 1.0
_EXPIRES = re.compile(r"keys=\d+,expires=(\d+)")
_OVERHEAD = ("used_memory_startup", "mem_clients_normal", "mem_replication_backlog")
"""The fields of `INFO` with the memory that the server needs for itself."""
_UNLISTED_OVERHEAD = 2 * 1024 * 1024
"""About how many bytes it needs besides, for scripts and statistics."""


class MemoryGauge:
    """Reads how full a server is."""

    def __init__(self, client: RedisClient) -> None:
        self._client = client
        self._time = asyncio.get_running_loop().time
        self._bytes_per_key = 0
        """The mean size of an evictable key. With it, their number tells their size between measurements."""
        self._measured_at = -math.inf
        self._was_nearly_full = False

    async def read(self) -> Space | None:
        """Return the memory that eviction cannot free, or None if the server has no limit."""
        facts = parse_info(await self._client.info("memory", "keyspace"))
        limit = int(facts.get("maxmemory", 0))
        if not limit:
            return None
        used = int(facts.get("used_memory", 0)) - int(facts.get("mem_not_counted_for_evict", 0))
        keys = _evictable_keys(facts)
        if keys and used >= HALF_FULL * limit:
            # Only a new measurement may begin the refusals, since the cache may have got larger keys.
            seems_nearly_full = used - keys * self._bytes_per_key >= NEARLY_FULL * limit
            is_due = self._time() >= self._measured_at + _MEASURE_S
            if is_due or (seems_nearly_full and not self._was_nearly_full):
                overhead = _UNLISTED_OVERHEAD + sum(int(facts.get(name, 0)) for name in _OVERHEAD)
                await self._measure(used - overhead, keys)
            used = max(0, used - keys * self._bytes_per_key)
        self._was_nearly_full = used >= NEARLY_FULL * limit
        return Space(used, limit, "maxmemory")

    async def _measure(self, data_bytes: int, evictable_keys: int) -> None:
        own_bytes = int(await self._client.run(MEASURE))
        self._bytes_per_key = max(0, data_bytes - own_bytes) // evictable_keys
        self._measured_at = self._time()


def _evictable_keys(facts: Mapping[str, str]) -> int:
    """Return how many keys the server may evict, in all its databases."""
    if not facts.get("maxmemory_policy", "").startswith("volatile"):
        return 0
    databases = (_EXPIRES.match(text) for text in facts.values())
    return sum(int(found[1]) for found in databases if found)
