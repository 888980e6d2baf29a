"""Checks what topics promise, for every consumer group of a program.

* Every acknowledged event is handled, or goes to the dead letters.
* Events with the same key take effect in the order in which they were published.
* The transaction of a handler commits once for each event.
* A node that has lost a partition commits nothing for it.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from coterie._core.node import App
from coterie._core.ports import Log
from coterie._core.ports.log import Record
from coterie.errors import NotFound
from coterie.events import Subscription
from coterie.events.events import ID, NUMBER, TIME, header
from coterie.events.publishing.publisher import IDS_S
from coterie.testing.history import MODELS, Interval
from coterie.testing.history.operations import NEVER
from coterie.testing.simulation.program.checks.broken import BrokenPromise
from coterie.testing.simulation.program.extensions.events import EventLedger, Handled
from coterie.testing.simulation.program.recording.history import text_of

type _Stored = Mapping[tuple[int, int], Record]
"""The records of a topic by partition and offset."""


class _Event(NamedTuple):
    stream: str
    """The event's ordering group: its key and how it was published. Empty if it has no order."""
    label: str
    first_ns: int = 0
    """When the event was first published."""


async def judge_topics(app: App, ledger: EventLedger, log: Log) -> BrokenPromise | None:
    """Return the first violation of the guarantees of topics. `log` is the simulated engine's log."""
    for zombie in ledger.zombies:
        sentence = (
            f"{zombie.noted.host} committed events of {zombie.noted.key} after it had lost the partition"
        )
        return BrokenPromise("topics: zombie", sentence, (zombie.noted.interval(),))
    for name, group in app.declared(Subscription).items():
        stored = await _read(log, f"{app.name}.{group.topic.name}", group.topic.partitions)
        if stored is None:
            ledger.drains.pop(name, None)
            continue
        broken = next(_judge_group(group, ledger, stored), None)
        if broken is not None:
            return broken
    return None


async def _read(log: Log, topic: str, partitions: int) -> _Stored | None:
    """Return all records that a topic ever had; None if it is elsewhere, or retention has deleted some."""
    stored: dict[tuple[int, int], Record] = {}
    try:
        for partition in range(partitions):
            if (await log.bounds(topic, partition)).first:
                return None
            offset = 0
            while (segment := await log.read(topic, partition, offset)).records:
                stored |= {(partition, each.offset): each.record for each in segment.records}
                offset = segment.next_offset
    except NotFound:
        return None
    return stored


def _judge_group(group: Subscription[Any], ledger: EventLedger, stored: _Stored) -> Iterator[BrokenPromise]:
    events, publishes = _publishes(ledger, group.topic.name)
    effects: dict[str, list[tuple[str, Handled]]] = defaultdict(list)
    places: dict[_Event, tuple[int, int]] = {}
    for effect in ledger.effects[group.name]:
        for place in effect.places:
            record = stored.get(place)
            if record is None:  # The record was appended after the topic was read.
                continue
            event = events.get(id(record))
            if event is None:
                event = events.get(_content(record))
            if event is None:
                event = _Event("", text_of(record.value))
            is_copy = places.setdefault(event, place) != place
            if is_copy and header(record, ID) and effect.noted.start_ns > event.first_ns + IDS_S * 1e9:
                continue  # The event's id had expired, so a duplicate is allowed.
            effects[event.stream].append((event.label, effect))
    drain = ledger.drains.get(group.name)
    for stream in publishes | effects:
        labels = [label for label, _ in effects[stream]]
        f = "read" if drain is None else "drain"
        start = 0 if drain is None else drain.start
        verdict = MODELS["topic"].decide(
            [*publishes[stream], Interval("observer", f, stream, None, labels, "ok", start, NEVER)],
            ordered=group.ordered and bool(stream),
            at_least_once=any(effect.noted.f == "handle" for _, effect in effects[stream]),
        )
        if verdict.status == "violated":
            witness = [each for each in verdict.witness if each.f == "publish"]
            involved = {label for each in witness for label in each.argument}
            witness += [effect.noted.interval() for label, effect in effects[stream] if label in involved]
            sentence = f"in the group {group.name}, {verdict.sentence}"
            yield BrokenPromise(
                f"topics: {verdict.anomaly}", sentence, tuple(sorted(witness, key=attrgetter("start")))
            )


def _publishes(ledger: EventLedger, topic: str) -> tuple[dict[Hashable, _Event], dict[str, list[Interval]]]:
    """Return the events of a topic by their identity, and the operations that published each stream."""
    events: dict[Hashable, _Event] = {}
    operations: dict[str, list[Interval]] = defaultdict(list)
    for noted, records, route in ledger.published[topic]:
        labels: dict[str, list[str]] = defaultdict(list)
        for record in records:
            # Direct events may be equal, but the simulated engine keeps their objects. The others have ids.
            identity = id(record) if route == "direct" else _content(record)
            if identity not in events and id(record) not in ledger.diverted:
                stream = ""
                if record.key and route != "delayed":
                    stream = f"{record.key} ({route})"
                events[identity] = _Event(
                    stream, f"#{len(events) + 1} {text_of(record.value)}", noted.start_ns
                )
                labels[stream].append(events[identity].label)
        for stream, argument in labels.items():
            operations[stream].append(replace(noted.interval(), key=stream, argument=argument))
    return events, operations


def _content(record: Record) -> Hashable:
    return record.key, record.value, tuple(each for each in record.headers if each[0] not in {NUMBER, TIME})
