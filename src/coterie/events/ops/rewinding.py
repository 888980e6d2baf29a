"""Moves a consumer group back, so that it handles events again. Its nodes may keep running.

One commit for each partition writes the cursor and deletes the owner's entry, which fences the consumer. The
next owner sees `Cursor.rewound`, and deletes the records that say that later events are done.
"""

from contextlib import suppress
from typing import Any

import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Check, Commit, Put, version_of
from coterie.errors import Conflict

from ..consuming.checkpoints import store_start_offsets
from ..consuming.progress import read_cursor
from ..events import encode, number_of
from ..publishing.publisher import Publisher
from ..storage.keys import TopicKeys
from ..storage.positions import Start, count_events, start_of
from ..topic import Subscription

_ATTEMPTS = 50
_LOOK_BACK = 200
"""How many records before the new offset are searched for the last outbox sequence number."""


class Rewind(msgspec.Struct, frozen=True):
    """The `offset` from which a group will handle a partition, and about how many `events` follow it."""

    partition: int
    offset: int
    events: int


async def plan_rewind(subscription: Subscription[Any], partition: int, start: Start) -> Rewind:
    """Return the offset to which `start` would rewind a partition, without changing anything."""
    publisher = subscription.topic._binding()
    await publisher.check_not_shared(subscription.name, partition)
    bounds = await publisher.log.bounds(publisher.name, partition)
    offset = max(bounds.first, await start_of(publisher.log, publisher.name, partition, start))
    return Rewind(partition, offset, count_events(offset, bounds.next))


async def rewind(runtime: Runtime, subscription: Subscription[Any], to: Rewind) -> None:
    """Have a group handle all events from an offset on. Unhandled events before it are not skipped."""
    store = runtime.ports.store
    keys = TopicKeys(runtime.app.name)
    key = keys.cursor(subscription.name, to.partition)
    owner = keys.owner(subscription.name, to.partition)
    publisher = runtime.bindings[Publisher, subscription.topic]
    before = await publisher.log.read(
        publisher.name, to.partition, max(0, to.offset - _LOOK_BACK), limit=_LOOK_BACK
    )
    number = max((number_of(each.record) for each in before.records if each.offset < to.offset), default=0)
    await store_start_offsets(runtime, subscription, publisher)
    for _ in range(_ATTEMPTS):
        entry = await store.get(key)
        saved = None if entry is None else read_cursor(entry.value)
        old = await publisher.follow_broker(subscription.name, to.partition, saved, subscription.start)
        if old is None:
            return  # The group will begin at the oldest event.
        new = msgspec.structs.replace(
            old.below(to.offset),
            number=number if to.offset < old.position else old.number,
            rewound=to.offset if old.rewound is None else min(to.offset, old.rewound),
        )
        with suppress(Conflict):
            await store.commit(Commit((Put(key, encode(new)),), (owner,), (Check(key, version_of(entry)),)))
            await _replace_foreign_offset(publisher, subscription.name, to.partition, new.committed)
            return
    raise Conflict(
        f"cannot move the cursor of {subscription.name} in partition {to.partition}, because the group "
        "keeps advancing it",
        hint="try again, or stop the group first",
    )


async def _replace_foreign_offset(publisher: Publisher, unit: str, partition: int, offset: int) -> None:
    """Keep an offset that no node has adopted yet from overriding the rewound cursor."""
    log = publisher.external
    if log is not None:
        found = await log.group_offset(unit, partition)
        if found is not None and found.is_foreign:
            await log.groups[unit].reset((log.external.name, partition), await log.marked(offset))
