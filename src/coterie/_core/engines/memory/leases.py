"""The leases of a memory store: when each expires, and which keys are deleted with it.

This module reads no clock. Methods that need the time take it as an argument, in seconds on a monotonic
clock.
"""

import math
from dataclasses import dataclass, field

from ..common.commits import lease_lost


@dataclass(slots=True)
class GrantedLease:
    """A lease, and the keys that are deleted with it, in the order of their puts."""

    ttl_s: float
    expires_at: float
    keys: dict[str, None] = field(default_factory=dict)


class Leases:
    """The active leases of a store. Ids start at 1 and are never reused."""

    __slots__ = ("_last_id", "_leases", "next_expiry")

    def __init__(self) -> None:
        self._leases: dict[int, GrantedLease] = {}
        self._last_id = 0
        self.next_expiry: float = math.inf
        """No lease expires before this time, so most calls can skip checking the leases."""

    def __len__(self) -> int:
        return len(self._leases)

    def __contains__(self, lease: int) -> bool:
        return lease in self._leases

    def grant(self, ttl_s: float, now: float) -> int:
        """Add a lease of `ttl_s` seconds and return its id."""
        self._last_id += 1
        self._leases[self._last_id] = GrantedLease(ttl_s, now + ttl_s)
        self.next_expiry = min(self.next_expiry, now + ttl_s)
        return self._last_id

    def renew(self, lease: int, now: float) -> None:
        """Reset the lease to its full TTL. Raises `LeaseLost` if the lease no longer exists."""
        known = self._leases.get(lease)
        if known is None:
            raise lease_lost(lease)
        known.expires_at = now + known.ttl_s

    def attach(self, lease: int, key: str) -> None:
        """Attach `key` to the lease, so that it is deleted when the lease ends."""
        self._leases[lease].keys[key] = None

    def detach(self, lease: int, key: str) -> None:
        """Detach `key` from the lease, so that it survives when the lease ends."""
        known = self._leases.get(lease)
        if known is not None:
            known.keys.pop(key, None)

    def pop(self, lease: int) -> tuple[str, ...]:
        """Remove the lease and return its keys, or an empty tuple if it was already removed."""
        known = self._leases.pop(lease, None)
        return () if known is None else tuple(known.keys)

    def due(self, now: float) -> list[int]:
        """Return the expired leases, earliest first, and update `next_expiry`."""
        over = [(lease.expires_at, id_) for id_, lease in self._leases.items() if lease.expires_at <= now]
        living = (lease.expires_at for lease in self._leases.values() if lease.expires_at > now)
        self.next_expiry = min(living, default=math.inf)
        return [id_ for _expires_at, id_ in sorted(over)]
