"""What the nodes of an app still have to do, for tests that wait until that is nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

from ..events.keys import Keys
from ..events.topic import Subscription
from ..kernel import Runtime
from ..kernel.timers import Timers
from ..work.tables import TablesBlock
from ..work.workflows import Runs
from ..work.workflows.keys import path_in_index

__all__ = ["work_left"]


async def work_left(runtime: Runtime) -> AsyncIterator[str]:
    """Yield a few words on each kind of work that is under way or due. Call it as a part of `runtime`."""
    store = runtime.ports.store
    with suppress(LookupError):
        for database in runtime.block(TablesBlock).databases:
            if await database.has_pending():
                yield f"the outbox of {database.source}"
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
