"""Finds the API keys that callers still use, although they expire soon or have expired. No I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from shlex import quote

import msgspec

from coterie._core.ranges import DAY_S

from ..admin.key_records import LAST_USED_INTERVAL_S, ApiKey
from ..admin.text import span
from .checks import CHECKS, Finding

_NOTICE_S = 14 * DAY_S
"""How long before its expiry a key is reported."""
_IN_USE_S = 7 * DAY_S
"""A key that no caller has sent for this long is not reported."""


def expiring_keys(keys: Collection[ApiKey], roles: Collection[str], now: float) -> Iterator[Finding]:
    """Yield a finding for each key that must be replaced, the earliest expiry first.

    `roles` are the roles that the app declares. A new key can carry no others.
    """
    valid_keys = defaultdict[tuple[str, str], list[ApiKey]](list)
    for key in keys:
        if now < key.expires:
            valid_keys[key.principal.identity].append(key)
    for key in sorted(keys, key=lambda each: each.expires):
        if _is_due(key, now) and not _is_replaced(key, valid_keys[key.principal.identity], now):
            yield _finding(key, roles, now)


def _is_due(key: ApiKey, now: float) -> bool:
    if not key.last_sent or now - key.last_sent > _IN_USE_S:
        return False
    if key.renewed:  # An edge renews its key with each connection.
        return now >= key.expires
    return now >= key.expires - _NOTICE_S


def _is_replaced(key: ApiKey, valid_keys: Iterable[ApiKey], now: float) -> bool:
    """Return whether the key's callers have all moved to a newer one."""
    is_quiet = now - key.last_sent > 2 * LAST_USED_INTERVAL_S
    for other in valid_keys:
        is_successor = other.created > key.created and other.last_used >= key.last_sent
        # While both keys are in use, either may have the later time, because each is written once an hour.
        has_overlapped = key.last_sent > other.created
        if is_successor and (is_quiet or not has_overlapped):
            return True
    return False


def _finding(key: ApiKey, roles: Collection[str], now: float) -> Finding:
    who = key.principal
    if now < key.expires:
        state = f"is in use, and expires in {span(key.expires - now)}"
    elif key.last_refused:
        state = f"expired {span(now - key.expires)} ago, and a caller still sends it"
    else:
        state = f"expired {span(now - key.expires)} ago"
    name = str(who).removeprefix("service:")
    found = CHECKS.finding("api_key_expires", f"The API key {key.id} of {who} {state}", name, key.id)
    options = "".join(f" --role={quote(role)}" for role in who.roles if role in roles)
    return msgspec.structs.replace(found, command=found.command.replace("TARGET", f"TARGET{options}", 1))
