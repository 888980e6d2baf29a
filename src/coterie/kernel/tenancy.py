"""Tenants: customers who share an app, but not its data or its capacity."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Annotated, Protocol

import msgspec

from ..errors import InvalidArgument, InvalidConfiguration, PermissionDenied
from ..ports.context import CURRENT, Principal, current
from ..ports.ranges import Range, check_fields
from .names import quoted, unquoted
from .regions import check_home
from .rules import acting_as

__all__ = ["Budgets", "Quota", "Quotas", "as_tenant", "tenant_of", "tenant_prefix", "tenant_tag"]


class Quota(msgspec.Struct, frozen=True, kw_only=True):
    """What one tenant may use. 0 means no limit."""

    calls_per_s: Annotated[float, Range(0)] = 0
    """Calls in the whole cluster, on average."""
    burst: Annotated[int, Range(0)] = 0
    """How many calls may come at once after a quiet time; by default, those of one second."""
    in_flight: Annotated[int, Range(0)] = 0
    """Calls and streams that one node answers at once."""
    stored_bytes: Annotated[int, Range(0)] = 0
    """Keys and values in all that is per tenant: maps, actors with their reminders, schedules and tickets."""

    def __post_init__(self) -> None:
        check_fields(self)
        if self.burst and not self.calls_per_s:
            raise InvalidConfiguration("burst has no effect without calls_per_s")


class Quotas(msgspec.Struct, frozen=True):
    """What `app.tenants` declares."""

    default: Quota
    named: Mapping[str, Quota]
    name: str = "tenants"

    def of(self, tenant: str) -> Quota:
        """Return the quota of a tenant."""
        return self.named.get(tenant, self.default)


class Budgets(Protocol):
    """Enforces quotas. If the app declares any, a node has this in its `bindings`, by this type."""

    def admit(self, tenant: str) -> AbstractAsyncContextManager[None]:
        """Count a call for as long as it runs, or raise `RateLimited`."""
        ...

    def charge(self, tenant: str, size: int) -> None:
        """Count a write of `size` bytes, or raise `TooLarge` or `RateLimited`."""
        ...


def as_tenant(name: str) -> AbstractContextManager[None]:
    """Act as the app itself within the `with`, on the data of the tenant `name`: in schedules or scripts.

    No rule applies to the app itself, so never take `name` from an argument that a tenant controls.
    Entering raises `WrongRegion` if the tenant has its home in another region.
    """
    if type(name) is not str or not name or not name.isprintable():
        raise InvalidArgument(f"the name of a tenant must be printable text, not {name!r:.60}")
    return acting_as(Principal("node", "", name))


def tenant_prefix(what: object, tenant: str = "") -> str:
    """Return what a tenant's keys begin with, by default the current one; or raise `PermissionDenied`."""
    who = Principal("node", "", tenant) if tenant else current().principal
    if who is None or not who.tenant:
        raise PermissionDenied(
            f"{what} is kept per tenant, and {who or 'the running code'} belongs to none",
            hint="credentials name the tenant; the app's own code uses as_tenant(NAME), a command --tenant",
        )
    if (call := CURRENT.get(None)) is not None:  # Stored work may be older than the tenant's present home.
        check_home(call.bindings, who.tenant)
    return f"{quoted(who.tenant)}/"


def tenant_of(key: str) -> str:
    """Return the tenant of a key that begins with a `tenant_prefix`."""
    return unquoted(key.partition("/")[0])


def tenant_tag(tenant: str) -> str:
    """Return 16 hexadecimal digits that stand for a tenant in its tickets, and in their keys."""
    return hashlib.sha256(tenant.encode()).hexdigest()[:16]
