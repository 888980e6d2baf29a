"""Enforces an app's rules on a node, writes the audit log, and witnesses what others write to it."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Iterable

import msgspec

from ..errors import CorruptData, Outcome, Unavailable
from ..kernel import Block, Runtime
from ..kernel.settings.config import MIN_AUDIT_S
from ..kernel.telemetry import Counter, Family, gauge
from ..ports.background import Background, wait_at_most
from ..ports.context import Principal
from ..ports.usage import Usage
from .audit import START, AuditEvent, AuditLog, Checkpoint
from .merkle import Edge
from .permissions import Permissions

__all__ = ["PermissionBlock", "describe"]

_log = logging.getLogger("coterie.audit")

_MAX_PENDING = 10_000
_MAX_DENIALS = 1000
"""How many different denials are recorded in a minute. Further ones are only counted."""
_LINK_EVENTS = 64
_TRIM_S = 3600.0
_OTHERS = ("others", "various", "", "too many different denials to record each")


class PermissionBlock(Block):
    """Runs only for an app that has rules, or whose gateway authenticates its callers."""

    name = "permissions"
    serves_without_a_node = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.permissions: Permissions = Permissions(runtime.app, self)
        self.audit: AuditLog = AuditLog.of(runtime)
        runtime.bindings[Permissions] = self.permissions
        runtime.operations.authorize = self.permissions.authorize
        runtime.operations.has_rules = True
        self._pending: list[AuditEvent] = []
        self._repeats: dict[tuple[str, str, str, str], int] = {}
        """How often each denial of this minute was repeated after it was recorded."""
        self._seen: Checkpoint | None = None
        self._edge = Edge(0, {})
        """This node's own copy of the end of the tree, as of `_seen`."""
        self._tampered = False
        self._wake = asyncio.Event()
        self._syncing = asyncio.Lock()
        self._denials = Counter("coterie_denials_total", "Denied operations and credentials.", ("action",))
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=10.0)

    def used(self, who: Principal | None, action: str, target: str, key: str = "") -> None:
        """Record an audited operation, or refuse it: a flood must not push it out of the log."""
        if len(self._pending) >= _MAX_PENDING:
            raise Unavailable(
                f"{target} is audited, and the audit log cannot keep up",
                hint="try again later",
                outcome=Outcome.NOT_APPLIED,
            )
        self._pending.append(self.audit.event(describe(who), action, target, key))
        self._wake.set()

    def denied(self, who: Principal, action: str, target: str, reason: str) -> None:
        """Record a denial. Its repeats within a minute become one further event."""
        self._denials.add((action,))
        denial = (describe(who), action, target, reason)
        if denial in self._repeats:
            self._repeats[denial] += 1
        elif max(len(self._repeats), len(self._pending)) >= _MAX_DENIALS:
            self._repeats[_OTHERS] = self._repeats.get(_OTHERS, 0) + 1
        else:
            self._repeats[denial] = 0
            self._pending.append(self.audit.event(*denial, allowed=False))

    async def open(self) -> None:
        self._background.run("writing the audit log", self._keep_syncing)
        self._background.every("counting denials", 60, self._count_denials)
        if self.runtime.node:
            self._background.every("trimming the audit log", _TRIM_S, self._trim)

    async def prepare(self) -> None:
        """Record a fingerprint of the rules and grants, so that the log shows when they change."""
        app = self.runtime.app
        rules = sorted((*key, str(rule), bool(rule.when), rule.audit) for key, rule in app.rules.items())
        roles = sorted([*map(str, role.expanded())] for role in self.permissions.roles.values())
        grants = sorted((grant.role.name, sorted(grant.patterns)) for grant in app.grants)
        self.used(
            None, "load", "rules", hashlib.sha256(repr((rules, roles, grants)).encode()).hexdigest()[:16]
        )

    async def sync(self) -> None:
        """Write the pending events. On a node, also witness the new links."""
        async with self._syncing:
            await self._witness()
            while events := self._pending[:_LINK_EVENTS]:
                await self.audit.write(events)
                del self._pending[: len(events)]
                await self._witness()

    async def _witness(self) -> None:
        """Copy new links to this node's log, and raise the alarm unless they continue what it has seen."""
        if not self.runtime.node:
            return
        try:
            if (head := await self.audit.head()) == self._seen:
                return
            if self._seen is not None and await self._follow(head):
                return
            edge = await self.audit.tree.edge(head.size)
        except CorruptData:
            self._tampered = True
            raise
        if self._seen is not None:
            _log.error("the audit log was tampered with: it does not continue from %s", self._seen)
            self._pending.append(
                self.audit.event("unknown", "tamper", "audit", str(self._seen), allowed=False)
            )
            self._tampered = True
        elif head != START:  # This vouches for what was written while no node ran.
            _log.info("%s []", head)
        self._seen, self._edge = head, edge

    async def _follow(self, head: Checkpoint) -> bool:
        """Add the links up to `head` to the node's copy of the tree; return whether the roots agree."""
        # A backdated link would let its writer pass off the deletion of all earlier ones as trimming.
        backdated, edge = self.runtime.ports.clock.time() - MIN_AUDIT_S / 2, self._edge
        while edge.size < head.size and (link := await self.audit.get(edge.size)) and link.time >= backdated:
            edge.append([link.leaf])
            self._seen = Checkpoint(edge.size, edge.root())
            _log.info("%s %s", self._seen, msgspec.json.encode(link.events).decode())
        return self._seen == head

    async def _keep_syncing(self) -> None:
        while True:
            self._wake.clear()
            seen = self._seen
            await self.sync()
            await wait_at_most(self._wake, 1.0)
            if seen is not None and seen == self._seen and not self._pending:
                await self._rest(seen)

    async def _rest(self, head: Checkpoint) -> None:
        """Return when events wait or the log has changed, and after a minute at the latest."""

        async def watch() -> None:
            await self.audit.wait_changed(head)
            self._wake.set()

        watching = self._background.run("watching the audit log", watch)
        try:
            for _ in range(60):
                await wait_at_most(self._wake, 1.0)
                if self._pending or self._wake.is_set():
                    return
        finally:
            watching.cancel()

    async def _count_denials(self) -> None:
        if len(self._pending) < _MAX_DENIALS:
            self._record_repeats()

    async def _trim(self) -> None:
        await self.audit.trim(self.runtime.config.audit_s)

    def _record_repeats(self) -> None:
        repeats, self._repeats = self._repeats, {}
        self._pending += [self.audit.event(*each, allowed=False, count=n) for each, n in repeats.items() if n]

    async def leave(self) -> None:
        self._record_repeats()
        await self.sync()

    async def close(self) -> None:
        await self._background.stop()

    def queues(self) -> Iterable[Usage]:
        yield Usage("audit", "events", len(self._pending), _MAX_PENDING)

    def collect(self) -> Iterable[Family]:
        yield self._denials.family()
        yield gauge("coterie_audit_pending", "Audit events that wait for the engine.", len(self._pending))
        yield gauge("coterie_audit_links", "The length of the audit log.", (self._seen or START).size)
        yield gauge(
            "coterie_audit_tampered", "Whether this node saw the audit log rewritten.", self._tampered
        )


def describe(who: Principal | None) -> str:
    """Return a principal as the audit log names it."""
    if who is None:
        return "app"
    return str(who)
