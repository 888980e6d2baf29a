"""What the nodes of an app still have to do, for tests that wait until that is nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

from coterie.events.keys import Keys
from coterie.events.topic import Subscription
from coterie._core.kernel import Runtime
from coterie._core.kernel.timers import Timers
from coterie._core.work.tables import TablesBlock
from coterie._core.work.workflows import Runs
from coterie._core.work.workflows.keys import path_in_index

__all__ = ["pending_outboxes", "work_left"]


async def pending_outboxes(runtime: Runtime) -> list[str]:
    """Name the outboxes that have rows to deliver. Call it as a part of `runtime`."""
    with suppress(LookupError):
        databases = runtime.block(TablesBlock).databases
        return [f"the outbox of {each.source}" for each in databases if await each.has_pending()]
    return []


async def work_left(runtime: Runtime) -> AsyncIterator[str]:
    """Yield a few words on each kind of work that is under way or due. Call it as a part of `runtime`."""
    store = runtime.ports.store
    for outbox in await pending_outboxes(runtime):
        yield outbox
    if (runs := runtime.bindings.get(Runs)) is not None:
        found = [*(await Timers(store, runs.clock, runs.keys.due).due(1)).entries]
        for prefix in (runs.keys.queues, runs.keys.owned):
            found += (await store.scan(prefix, limit=1)).entries
        for entry in found:
            yield f"the run {path_in_index(entry.key)}"
    if (await store.scan(Keys(runtime.app.name).outboxes, limit=1)).entries:
        yield "events on their way to the log"
    for subscription in runtime.app.declared(Subscription).values():
        if await subscription.lag():
            yield f"the events of {subscription.name}"
