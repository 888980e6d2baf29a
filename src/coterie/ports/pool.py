"""The `Pool` port: another system's processes, on which a node runs the tasks with `process=True`.

A pool only carries bytes to `coterie.work.processes.remote.answer` and back. It avoids repeating calls:
retries and timeouts are left to the node. `tests/integration/pools/test_pools.py` checks the contract.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

__all__ = ["Pool", "PoolGuarantees"]


class PoolGuarantees(msgspec.Struct, frozen=True, kw_only=True):
    """Which guarantees of a node's own workers a pool gives as well. No pool limits a call's memory."""

    stops_calls: bool
    """Whether a call that is cancelled ends."""
    isolates_calls: bool
    """Whether a call that crashes its process harms no other."""
    max_bytes: int = 16 * 1024 * 1024
    """The limit for the arguments of a call, and for its result."""


class Pool(Protocol):
    """A pool is made from its URL and a limit of concurrent calls, and connects when it is first used."""

    @property
    def guarantees(self) -> PoolGuarantees: ...

    async def run(self, request: bytes) -> bytes:
        """Return the answer to a request.

        Raises `Unavailable` or `Overloaded` if the pool is away or full, and `RemoteError` if it refuses the
        call or loses it.
        """
        ...

    async def close(self) -> None:
        """Release everything. Idempotent."""
        ...
