"""Implements `Cluster.feed` and `Cluster.published`."""

from operator import attrgetter

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Record, Stored
from coterie.engines.api.external import as_text
from coterie.errors import InvalidArgument

from .events import FED, ONLY, header, with_header
from .storage.dead_letters import records_within
from .storage.keys import TopicKeys
from .topic import BaseTopic, GivenHeaders, merged_headers


async def feed[E](
    topic: BaseTopic[E], event: E | bytes, key: str | bytes | None, headers: GivenHeaders
) -> None:
    """Add an event to the stand-in for an external topic."""
    if not topic.at:
        raise InvalidArgument(
            f"feed requires a topic with at=, got {topic!r}",
            hint="for a topic without at=, call publish() instead",
        )
    _check_no_broker(topic)
    if not isinstance(event, bytes):
        record = topic._outgoing(event, key, headers, is_fed=True)
    elif topic.format.uses_registry:
        raise InvalidArgument(
            f"cannot decode raw bytes for {topic!r} without its schema registry",
            hint="pass an event instead of bytes",
        )
    else:
        text = as_text(key) if isinstance(key, bytes) else key or ""
        record = Record(event, text, merged_headers({}, headers, is_external=True))
    await topic._binding().publish(with_header(record, FED, "true"))


async def unrelayed(runtime: Runtime) -> list[str]:
    """Describe the events that are still in an outbox."""
    waiting = await runtime.ports.store.scan(TopicKeys(runtime.app.name).outboxes, limit=1)
    return ["events on their way to the log"] if waiting.entries else []


async def published[E](topic: BaseTopic[E]) -> list[E]:
    """Return the events of a topic, except those that were fed or replayed."""
    _check_no_broker(topic)
    publisher = topic._binding()
    found: list[Stored] = []
    for partition in range(topic.partitions):
        bounds = await publisher.log.bounds(publisher.name, partition)
        found += [each async for each in records_within(publisher, partition, bounds)]
    records = [each.record for each in sorted(found, key=attrgetter("time"))]
    if not topic._holds_dead_letters:
        records = [each for each in records if not header(each, FED) and not header(each, ONLY)]
    return [await topic._decoded(each) for each in records]


def _check_no_broker[E](topic: BaseTopic[E]) -> None:
    if topic.at and topic._binding().uses_brokers:
        raise InvalidArgument(
            f"with brokers=True, this method cannot be used for the external topic {topic!r}",
            hint="use the broker's client",
        )
