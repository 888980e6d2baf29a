"""Enforces an app's rules on a node, and logs and counts the denials."""

from __future__ import annotations

from collections.abc import Iterable

from ..kernel import Block, Runtime
from ..kernel.telemetry import Counter, Family
from ..ports.context import Principal
from .audit import AuditLogger
from coterie.access.permissions import Permissions

__all__ = ["PermissionBlock", "describe"]


class PermissionBlock(Block):
    """Runs only for an app that has rules, or whose gateway authenticates its callers."""

    name = "permissions"
    serves_without_a_node = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.permissions: Permissions = Permissions(runtime.app, self.denied)
        self.audit: AuditLogger = AuditLogger(runtime.ports.clock.monotonic)
        runtime.bindings[Permissions] = self.permissions
        runtime.operations.authorize = self.permissions.authorize
        runtime.operations.has_rules = True
        self._denials = Counter("coterie_denials_total", "Denied operations and credentials.", ("action",))

    def denied(self, who: Principal, action: str, target: str, reason: str) -> None:
        """Count a denial, and log it."""
        self._denials.add((action,))
        self.audit.denial(describe(who), action, target, reason)

    async def close(self) -> None:
        self.audit.flush()

    def collect(self) -> Iterable[Family]:
        yield self._denials.family()


def describe(who: Principal | None) -> str:
    """Return a principal as logs name it."""
    if who is None:
        return "app"
    return str(who)
