"""Checks that the numbers in a commit fit into 64 bits, and what engines share about leases."""

from __future__ import annotations

from typing import Any

from ...errors import InvalidArgument, LeaseLost
from ...ports.store import Commit

__all__ = ["GRACE_S", "RECONNECT_S", "is_lease", "lease_lost", "validate_numbers"]

GRACE_S = 60
"""A server that is back gives each lease its full time again, but no more than this.

Long leases are not renewed: they let entries expire, which frequent restarts must not prevent.
"""
RECONNECT_S = 2
"""The server also adds this, because clients pause between their attempts to connect."""
_BEYOND = 2**63


def validate_numbers(commit: Commit) -> None:
    """Raise `InvalidArgument` for a lease, version or fencing token that is not an int of 64 bits."""
    for put in commit.puts:
        if put.lease and not is_lease(put.lease):
            raise InvalidArgument(f"a lease is an id that grant returned, not {put.lease!r}")
    for check in commit.checks:
        if type(check.version) is not int or not 0 <= check.version < _BEYOND:  # Saves a call per check.
            _validate(check.version, "a version")
    for fence in commit.fences:
        _validate(fence.token, "a fencing token")


def _validate(number: Any, what: str) -> None:
    if type(number) is not int or not -_BEYOND <= number < _BEYOND:
        raise InvalidArgument(f"{what} is an int of 64 bits, not {number!r}")


def is_lease(lease: Any) -> bool:
    """Return whether `lease` can be the id of a lease."""
    return type(lease) is int and 0 < lease < _BEYOND


def lease_lost(lease: int) -> LeaseLost:
    """Return the error for a lease that has ended, or never was."""
    return LeaseLost(f"the lease {lease} has ended", hint="grant a new one and write its entries again")
