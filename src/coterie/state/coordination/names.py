"""Names of locks and the like."""

from __future__ import annotations

from ...errors import InvalidArgument
from ...kernel.tenancy import tenant_prefix

__all__ = ["checked_name", "scoped"]

_MAX_NAME = 200


def checked_name(what: str, name: str) -> str:
    """Return `name`; raise `InvalidArgument` unless it is text that can be part of a key."""
    if type(name) is not str or not 0 < len(name.encode("utf-8", "replace")) <= _MAX_NAME or "\0" in name:
        raise InvalidArgument(
            f"the name of {what} must be text of 1 to {_MAX_NAME} bytes without NUL, not {name!r:.60}"
        )
    return name


def scoped(kind: str, name: str, *, per_tenant: bool) -> tuple[str, str]:
    """Return the kind and the name to store. Tenants get another kind, so that no shared name collides."""
    return (f"tenant-{kind}", tenant_prefix(f"the {kind} {name!r}") + name) if per_tenant else (kind, name)
