"""What there is to see of topics, and dead letters that are given to their groups again."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Any

import msgspec

from ..ports.log import Record, Stored
from ..ports.store import Store
from ..runtime import read_all
from .events import ONLY, header
from .keys import RELAY, Keys
from .progress import read_cursor
from .topic import Topic

__all__ = ["GroupFacts", "TopicFacts", "facts_of", "replay", "stored_events"]

_READ = 500
_OF_A_DEATH = frozenset({"group", "partition", "offset", "attempts", "error", "trace"})
"""The headers that only dead letters have."""


class GroupFacts(msgspec.Struct, frozen=True):
    """How far a group has come."""

    group: str
    lag: int
    """How many events it has yet to handle."""
    open: int
    """How many of them others have overtaken: they are under way, or fail."""
    nodes: Mapping[str, int]
    """How many partitions each member works on, by its id."""


class TopicFacts(msgspec.Struct, frozen=True):
    """What a topic holds."""

    topic: str
    partitions: int
    events: int
    """How many it keeps, about: offsets may have gaps."""
    dead: int
    groups: tuple[GroupFacts, ...]


async def facts_of(store: Store, app: str, topic: Topic[Any]) -> TopicFacts:
    """Return what a topic holds, and who reads it; also groups that no node declares any more."""
    keys, publisher, letters = Keys(app), topic.binding(), topic.dead_letters.binding()
    await publisher.create()
    await letters.create()
    bounds = await asyncio.gather(
        *(publisher.log.bounds(publisher.name, partition) for partition in range(topic.partitions))
    )
    dead = await letters.log.bounds(letters.name, 0)
    cursors: dict[str, dict[int, Any]] = {}
    for entry in await read_all(store, f"{keys.all}cursor/"):
        group, of, partition = entry.key.rsplit("/", 3)[1:]
        if of == topic.name:
            cursors.setdefault(group, {})[int(partition)] = read_cursor(entry.value)
    owners: dict[str, dict[str, int]] = {}
    for entry in await read_all(store, keys.owners):
        group, of, _ = entry.key.rsplit("/", 3)[1:]
        if of == topic.name and group != RELAY:
            cursors.setdefault(group, {})
            nodes = owners.setdefault(group, {})
            nodes[entry.value.decode()] = nodes.get(entry.value.decode(), 0) + 1
    groups = []
    for group, known in sorted(cursors.items()):
        behind = sum(
            max(0, each.next - (known[partition].position if partition in known else each.first))
            for partition, each in enumerate(bounds)
        )
        waiting = sum(len(cursor.open) for cursor in known.values())
        groups.append(GroupFacts(group, behind + waiting, waiting, owners.get(group, {})))
    events = sum(each.next - each.first for each in bounds)
    return TopicFacts(topic.name, topic.partitions, events, dead.next - dead.first, tuple(groups))


async def stored_events(topic: Topic[Any]) -> AsyncIterator[tuple[int, Stored]]:
    """Yield the partition and the stored form of all events that a topic has now."""
    publisher = topic.binding()
    await publisher.create()
    for partition in range(topic.partitions):
        bounds = await publisher.log.bounds(publisher.name, partition)
        offset = bounds.first
        while offset < bounds.next:
            segment = await publisher.log.read(publisher.name, partition, offset, limit=_READ)
            for stored in segment.records:
                yield partition, stored
            if not segment.records:
                break
            offset = segment.next_offset


async def replay(topic: Topic[Any], group: str = "") -> int:
    """Give the dead letters of a topic to their groups again, or to one group; return how many.

    A letter that was replayed within the last day is left out.
    """
    publisher, count = topic.binding(), 0
    async for partition, letter in stored_events(topic.dead_letters):
        record = letter.record
        to = header(record, "group")
        if to and group in {"", to}:
            kept = tuple(each for each in record.headers if each[0] not in {*_OF_A_DEATH, "id", "number"})
            event = Record(record.value, record.key, (*kept, (ONLY, to)))
            id_ = f"replay {partition}/{letter.offset}"
            count += await publisher.publish_once(event, id_=id_)
    return count
