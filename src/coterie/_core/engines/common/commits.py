"""What engines share about commits: the check of their integers, leases, and the errors of a refusal."""

from ...errors import Conflict, Fenced, InvalidArgument, LeaseLost
from ...ports.store import Commit

GRACE_S = 60
"""After an outage, a server gives each lease its full TTL again, up to this many seconds.

The cap is for long leases, which are never renewed and only serve to expire entries. Without it, frequent
restarts could keep those entries alive forever.
"""
RECONNECT_S = 2
"""Extra time that a lease gets after an outage, because clients back off between connection attempts."""
_INT64_LIMIT = 2**63


def validate_numbers(commit: Commit) -> None:
    """Raise `InvalidArgument` if a lease id, version or fencing token is not a 64-bit integer."""
    for put in commit.puts:
        if put.lease and not is_lease(put.lease):
            raise InvalidArgument(f"a lease must be an id that grant returned, got {put.lease!r}")
    for check in commit.checks:
        if type(check.version) is not int or not 0 <= check.version < _INT64_LIMIT:  # Inlined for speed.
            _validate(check.version, "a version")
    for fence in commit.fences:
        _validate(fence.token, "a fencing token")


def _validate(number: object, what: str) -> None:
    if type(number) is not int or not -_INT64_LIMIT <= number < _INT64_LIMIT:
        raise InvalidArgument(f"{what} must be a 64-bit integer, got {number!r}")


def is_lease(lease: object) -> bool:
    """Return whether `lease` can be the id of a lease."""
    return type(lease) is int and 0 < lease < _INT64_LIMIT


def lease_lost(lease: int) -> LeaseLost:
    """Return the error for a lease that has expired, was revoked, or never existed."""
    return LeaseLost(
        f"the lease {lease} has expired or was revoked", hint="grant a new one and write its entries again"
    )


def version_conflict(key: str, expected: int, found: int) -> Conflict:
    """Return the error for a key that does not have the version which a commit checks."""
    return Conflict(f"version conflict on the key {key!r}: expected {expected}, found {found}")


def range_changed(prefix: str, expected: int, found: int) -> Conflict:
    """Return the error for a key range that does not have the number of entries which a commit checks."""
    return Conflict(f"the key range {prefix!r} has changed: expected {expected} entries, found {found}")


def stale_token(fence: str, token: int, latest: int) -> Fenced:
    """Return the error for a fencing token that is older than the `latest` one of its fence."""
    return Fenced(
        f"the fence {fence!r} rejected the token {token}: it has already seen the newer token {latest}"
    )
