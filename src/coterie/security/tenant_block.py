"""Enforces the quotas of tenants.

Rates are shared rate limits, keyed by tenant. Stored bytes are measured, because a counter would make all
commits of a tenant conflict: a node scans a tenant's maps once it has written enough to them to matter.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import OrderedDict
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from ..calls.resilience.rate import Gcra, Rate
from ..calls.resilience.shared_rate import RateBinding, RateLimit
from ..errors import CoterieError, RateLimited, TooLarge
from ..kernel import Block, Runtime
from ..kernel.names import quoted
from ..kernel.reading import pages
from ..kernel.telemetry import Counter, Family
from ..kernel.tenancy import Budgets, Quota, Quotas, tenant_tag
from ..ports.background import Background
from ..ports.repeats import Repeats
from ..state.merged.block import ReplicationBlock
from ..state.strong import StrongMap
from ..state.strong.binding import MapBinding
from ..work.actors.spec import ActorSpec
from ..work.schedules.stored import Schedules

__all__ = ["TenantBlock"]

_log = logging.getLogger("coterie.tenants")

_MAX_TENANTS = 10_000
_STALE_S = 60.0
PAUSE_S = 0.5
"""The shortest time between two measurements of a tenant."""


@dataclass(slots=True)
class _Usage:
    """What a node knows about one tenant."""

    quota: Quota
    local_rate: Gcra | None
    """Refuses a flood without asking the Store, and keeps working while the Store is down."""
    stored: int = 0
    written: int = 0
    """By this node, since `stored` was measured. Some of it may have replaced other values."""
    measured_at: float = -math.inf


class TenantBlock(Block):
    """Implements `Budgets`. Runs only for an app that calls `app.tenants`."""

    name = "tenants"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        ports = runtime.ports
        (self._quotas,) = runtime.app.declared(Quotas).values()
        self._rates = {
            quota: RateBinding(
                RateLimit("tenants", _rate(quota)),
                store=ports.store,
                prefix=f"{runtime.app.name}/rate/_tenants/",
                clock=ports.clock,
                entropy=ports.entropy,
            )
            for quota in (self._quotas.default, *self._quotas.named.values())
            if quota.calls_per_s
        }
        self._time = ports.clock.monotonic
        self._usage: OrderedDict[str, _Usage] = OrderedDict()
        self._in_flight: dict[str, int] = {}
        self._measuring: set[str] = set()
        self._scans = asyncio.Semaphore(4)
        self._background = Background(ports.entropy.random, longest_pause_s=10.0)
        self._repeats = Repeats()
        self._refusals = Counter("coterie_tenant_refusals_total", "Operations over a quota.", ("quota",))
        runtime.bindings[Budgets] = self

    @asynccontextmanager
    async def admit(self, tenant: str) -> AsyncGenerator[None, None]:
        """Count a call for as long as it runs, or raise `RateLimited`.

        Not `Overloaded`: callers would take the node for unhealthy, and avoid it for all tenants.
        """
        self._enter(tenant)
        try:
            await self._take(tenant)
            yield
        finally:
            self._in_flight[tenant] -= 1
            if not self._in_flight[tenant]:
                del self._in_flight[tenant]

    def _enter(self, tenant: str) -> None:
        running = self._in_flight.get(tenant, 0)
        if 0 < self._quotas.of(tenant).in_flight <= running:
            raise self._refusal(tenant, "in_flight", 0.1)
        self._in_flight[tenant] = running + 1

    async def _take(self, tenant: str) -> None:
        usage = self._of(tenant)
        if usage.local_rate is None:
            return
        if wait_s := usage.local_rate.wait_s(self._time()):
            raise self._refusal(tenant, "calls_per_s", wait_s)
        try:
            await self._rates[usage.quota].acquire(tenant, 1)
        except RateLimited as error:
            raise self._refusal(tenant, "calls_per_s", error.retry_after_s) from None

    def charge(self, tenant: str, size: int) -> None:
        """Count a write. Raises `TooLarge` if there is no room, `RateLimited` if that is not known yet."""
        usage = self._of(tenant)
        if not (limit := usage.quota.stored_bytes):
            return
        room = limit - usage.stored
        due = usage.written + size > room / 4 or self._time() - usage.measured_at > _STALE_S
        if due and tenant not in self._measuring and len(self._measuring) < _MAX_TENANTS:
            self._measuring.add(tenant)
            self._background.run(f"measuring the tenant {tenant!r}", partial(self._measure, tenant, usage))
        if size > room:
            raise self._refusal(tenant, "stored_bytes", None)
        if usage.written + size > room:
            raise self._refusal(tenant, "stored_bytes", PAUSE_S)
        usage.written += size

    async def _measure(self, tenant: str, usage: _Usage) -> None:
        runtime, stored = self.runtime, 0
        async with self._scans:
            began, written = self._time(), usage.written
            for prefix in self._prefixes(tenant):
                async for page in pages(runtime.ports.store, prefix):
                    stored += sum(len(entry.key) + len(entry.value) for entry in page)
            if "replication" in runtime.app.features and not runtime.config.edge:
                stored += await runtime.block(ReplicationBlock).stored_bytes(tenant)
        usage.stored, usage.written, usage.measured_at = stored, usage.written - written, self._time()
        # A tenant that is full and keeps trying must not keep the engine busy with scans.
        await asyncio.sleep(min(_STALE_S, max(PAUSE_S, 10 * (usage.measured_at - began))))
        self._measuring.discard(tenant)

    def _prefixes(self, tenant: str) -> Iterator[str]:
        """Yield where the Store keeps a tenant's tickets, strong maps, actors, reminders and schedules."""
        runtime = self.runtime
        yield f"{runtime.app.name}/credential/ct/{tenant_tag(tenant)}/"
        for declared in runtime.app.declared(StrongMap).values():
            if declared.per_tenant:
                yield f"{runtime.bindings[MapBinding, declared].root}{quoted(tenant)}/"
        for spec in runtime.app.declared(ActorSpec).values():
            if spec.per_tenant:
                yield from spec.keys.reminders_of(tenant)
        for schedules in runtime.app.declared(Schedules).values():
            if schedules.workflow.per_tenant:
                yield schedules.prefix_for(runtime.app.name, tenant)

    def _of(self, tenant: str) -> _Usage:
        if tenant not in self._usage:
            quota = self._quotas.of(tenant)
            self._usage[tenant] = _Usage(quota, Gcra(_rate(quota)) if quota.calls_per_s else None)
            if len(self._usage) > _MAX_TENANTS:
                self._usage.popitem(last=False)
        self._usage.move_to_end(tenant)
        return self._usage[tenant]

    def _refusal(self, tenant: str, limit: str, retry_after_s: float | None) -> CoterieError:
        usage = self._of(tenant)
        message = f"the tenant {tenant!r} has reached its quota {limit}={getattr(usage.quota, limit)}"
        self._refusals.add((limit,))
        if self._repeats.admit(tenant, self._time()):
            _log.warning("%s; further refusals are not logged for a minute", message)
        if retry_after_s is None:
            return TooLarge(message, hint="delete entries, or raise the quota")
        return RateLimited(message, retry_after_s=retry_after_s)

    async def close(self) -> None:
        await self._background.stop()

    def collect(self) -> Iterable[Family]:
        yield self._refusals.family()


def _rate(quota: Quota) -> Rate:
    return Rate(rate=quota.calls_per_s, burst=quota.burst or math.ceil(quota.calls_per_s))
